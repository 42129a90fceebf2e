"""When certificates are ordered, and by which challenge."""

import random
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.platform.certificates.schedule import choose_challenge, get_next_order_time
from loadbalancer.proxy.tls.certificate import ChallengeType, ValidityPeriod
from loadbalancer.proxy.tls.order_attempts import INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS, OrderAttempts

DAY = 86400.0
NOW = 1000 * DAY
VALIDITY = ValidityPeriod(NOW, NOW + 90 * DAY)


def test_renews_at_two_thirds_of_lifetime() -> None:
    assert get_next_order_time(VALIDITY, OrderAttempts(), NOW) == NOW + 60 * DAY


def test_orders_missing_certificate_immediately() -> None:
    assert get_next_order_time(None, OrderAttempts(), NOW) == NOW


def test_retries_once_then_backs_off() -> None:
    attempts, rng, pauses = OrderAttempts(), random.Random(1), []
    for _ in range(12):
        attempts = attempts.with_failure(NOW, rng)
        pauses.append(get_next_order_time(None, attempts, NOW) - NOW)
    assert pauses[0] == 0
    assert INITIAL_BACKOFF_SECONDS / 2 <= pauses[1] <= INITIAL_BACKOFF_SECONDS
    assert pauses[-1] >= MAX_BACKOFF_SECONDS / 2


@given(st.integers(0, 1 << 32))
def test_respects_lets_encrypt_failure_limit(seed: int) -> None:
    """Retries must stay within the limit that Let's Encrypt sets on failed validations."""
    rng, now, attempts, left = random.Random(seed), NOW, OrderAttempts(), 5.0
    for _ in range(20):
        attempts = attempts.with_failure(now, rng)
        left -= 1
        assert left >= 0
        following = get_next_order_time(None, attempts, now)
        left = min(5.0, left + (following - now) / 720)
        now = following


def test_respects_retry_after() -> None:
    assert (
        get_next_order_time(None, OrderAttempts().with_failure(NOW, random.Random(1), retry_after=DAY), NOW)
        == NOW + DAY
    )


def test_expiry_does_not_shorten_retry_after() -> None:
    failed_at = VALIDITY.not_after - 3600
    attempts = OrderAttempts().with_failure(failed_at, random.Random(1), retry_after=DAY, reason="no")
    assert get_next_order_time(VALIDITY, attempts, failed_at) == failed_at + DAY


def test_ignores_attempt_in_future() -> None:
    attempts = OrderAttempts(failures=9, last=NOW + 3650 * DAY, pause=MAX_BACKOFF_SECONDS)
    assert get_next_order_time(None, attempts, NOW) == NOW


def test_alternates_challenges() -> None:
    http, tls = ChallengeType.HTTP, ChallengeType.TLS
    assert [choose_challenge({tls, http}, failures) for failures in range(4)] == [http, tls, http, tls]
    assert [choose_challenge({tls}, failures) for failures in range(2)] == [tls, tls]
    assert choose_challenge((), 0) is None


def failed_order_times(
    validity: ValidityPeriod | None, start: float, end: float, *, counted: bool
) -> list[float]:
    """Return the times of all orders up to the first one after the end, if each fails."""
    attempts, rng, times = OrderAttempts(), random.Random(1), [start]
    while times[-1] < end:
        attempts = (attempts.with_failure if counted else attempts.with_uncounted_failure)(
            times[-1], rng, reason="no"
        )
        times.append(get_next_order_time(validity, attempts, times[-1]))
    return times


def test_uncounted_failures_retry_quickly() -> None:
    assert failed_order_times(None, NOW, NOW + 10, counted=False)[-1] <= NOW + 15
    pauses = [
        after - before for before, after in pairwise(failed_order_times(None, NOW, NOW + DAY, counted=False))
    ]
    assert all(45 <= pause <= 60 for pause in pauses[6:])


def test_short_lived_certificate_renews_at_half() -> None:
    assert get_next_order_time(ValidityPeriod(NOW, NOW + 6 * DAY), OrderAttempts(), NOW) == NOW + 3 * DAY


@pytest.mark.slow
@pytest.mark.parametrize("counted", [True, False])
@pytest.mark.parametrize("life", [300, DAY, 6 * DAY, 90 * DAY])
def test_backoff_ends_before_expiry(life: float, counted: bool) -> None:
    validity = ValidityPeriod(NOW, NOW + life)
    back = validity.not_after - min(life / 50, 900)
    assert failed_order_times(validity, validity.renew_at, back, counted=counted)[-1] < validity.not_after


def test_expiry_does_not_exceed_rate_limit() -> None:
    times = failed_order_times(VALIDITY, VALIDITY.renew_at, VALIDITY.not_after + 30 * DAY, counted=True)
    assert min(after - before for before, after in pairwise(times[5:])) >= 720
    assert times[-1] - times[-2] == pytest.approx(DAY)


def test_persistent_failure_retries_daily() -> None:
    times = [
        time for time in failed_order_times(None, NOW, NOW + 100 * DAY, counted=True) if time > NOW + 4 * DAY
    ]
    assert {round(after - before) for before, after in pairwise(times)} == {DAY}


def test_renewal_info_only_advances_renewal() -> None:
    assert get_next_order_time(VALIDITY, OrderAttempts(), NOW, NOW + DAY) == NOW + DAY
    assert get_next_order_time(VALIDITY, OrderAttempts(), NOW, NOW + 99 * DAY) == NOW + 60 * DAY


def test_reads_attempts_of_earlier_releases() -> None:
    attempts = OrderAttempts.model_validate_json(f'{{"failures":3,"last":{NOW},"pause":500.0}}')
    assert get_next_order_time(None, attempts, NOW) == NOW + 500
    assert attempts.problem
