"""Spellings of schedules and time zones that other schedulers accept."""

from datetime import UTC, datetime
from itertools import islice

import pytest

from loadbalancer.config.options.cron import CronOptions
from loadbalancer.config.values.cron_schedule import iter_times

SUNDAY_NOON = datetime(2026, 1, 4, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        ("MON-SUN", [1, 2, 3, 4, 5, 6, 7]),
        ("sat-sun", [6, 7, 6]),
        ("6-0,Wed", [3, 6, 7, 3]),
        ("mon-sun/2", [1, 3, 5, 7, 1]),
        ("sun-sun", [7, 7]),
        ("sun-tue", [1, 2, 7]),
    ],
)
def test_range_of_weekdays_may_end_on_sunday(days: str, expected: list[int]) -> None:
    job = CronOptions(schedule=f"0 3 * * {days}", command="work")
    times = islice(iter_times(job.schedule, job.timezone, SUNDAY_NOON), len(expected))
    assert [time.isoweekday() for time in times] == expected


def test_backward_range_in_another_field_is_rejected() -> None:
    with pytest.raises(ValueError, match="schedule"):
        CronOptions(schedule="0 5-0 * * *", command="work")


@pytest.mark.parametrize(("zone", "expected"), [("utc", "UTC"), ("europe/berlin", "Europe/Berlin")])
def test_time_zone_is_stored_in_its_own_spelling(zone: str, expected: str) -> None:
    assert CronOptions(schedule="@daily", timezone=zone, command="work").timezone == expected
