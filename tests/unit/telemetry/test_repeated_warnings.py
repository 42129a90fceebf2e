"""The log counts what repeats: a warning, or the lines of a replica in a crash loop. In virtual time."""

from contextlib import contextmanager

import pytest
import structlog
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.platform.service.event_recorder import EventRecorder
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.telemetry.repeated_warnings import RepeatedWarningFilter
from tests.support.fleet.fakes import advance_time


@contextmanager
def filtered_log():
    with capture_logs(processors=[RepeatedWarningFilter()]) as records:
        yield structlog.get_logger(), records


def fail_request(log, number, reason="no replica at port {}"):
    log.warning(
        "request failed", code=LogCode.REQUEST_FAILED, reason=reason.format(number), target=f"/{number}"
    )


@pytest.mark.virtual_time
async def test_repeats_are_counted_until_a_quiet_period():
    with filtered_log() as (log, records):
        for number in range(200):
            fail_request(log, number)
            await advance_time(0.35)
        await advance_time(60)
        fail_request(log, 200)

    assert [record.get("more") for record in records] == [None] * 5 + [81, 86, 28, None]
    assert records[-2]["target"] == "/199"


@pytest.mark.virtual_time
async def test_other_warnings_errors_and_refused_passwords_are_all_logged():
    with filtered_log() as (log, records):
        for number in range(10):
            fail_request(log, number, reason="abcdefghij"[number])
            log.warning("missed", code=LogCode.HEALTH_CHECK_FAILED, replica=f"Server-{number}")
            log.warning("password refused", code=LogCode.PASSWORD_REJECTED)
            log.error("request failed", code=LogCode.REQUEST_FAILED)

    assert len(records) == 40


@pytest.mark.virtual_time
async def test_failures_of_one_replica_do_not_hide_those_of_another():
    names = ("Server-1", "Server-2", "10.0.0.1", "10.0.0.2")
    with filtered_log() as (log, records):
        for name in names:
            for number in range(8):
                fail_request(log, number, reason=f"no response from {name}:800{number} in 1.{number} s")
        await advance_time(31)

    for name in names:
        assert [record.get("more") for record in records if name in record["reason"]] == [None] * 5 + [3]


@pytest.mark.virtual_time
async def test_count_is_logged_once_before_a_shutdown():
    with filtered_log() as (log, records):
        for number in range(8):
            fail_request(log, number)
        log.info("stopping", code=LogCode.STOPPING)
        await advance_time(60)

    assert [record.get("more") for record in records[5:]] == [3, None]


async def crash(recorder, times, uptime):
    replica = Replica(ReplicaIdentity("Server-1", 1))
    for _ in range(times):
        for event in ("missed", "down", "explained", "starting", "up"):
            recorder.on_replica_event(event, replica, None if event == "up" else "exited with code 1")
        await advance_time(uptime)


@pytest.mark.virtual_time
async def test_crash_loop_is_counted_and_its_end_is_logged():
    events = EventStream()
    with capture_logs() as records:
        await crash(EventRecorder(events, ServiceMetrics()), 300, uptime=1)
        during = list(records)
        await advance_time(30)

    downs = [record for record in during if record["code"] == LogCode.REPLICA_DOWN]
    assert [record["in_a_row"] for record in downs[4:]] == [5, 8, 16, 32, 64, 128, 256]
    assert [record["code"] for record in during].count(LogCode.REPLICA_UP) == 4
    assert len(during) < 45

    (end,) = records[len(during) :]
    assert (end["code"], end["failures"]) == (LogCode.REPLICA_UP, 300)
    assert events.last_number == 1500


@pytest.mark.virtual_time
async def test_crash_loop_hides_no_new_reason():
    recorder = EventRecorder(EventStream(), ServiceMetrics())
    await crash(recorder, 9, uptime=1)

    with capture_logs() as records:
        for reason in ("exited with code 1", "ran out of memory", "ran out of memory"):
            recorder.on_replica_event("down", Replica(ReplicaIdentity("Server-1", 1)), reason)
        await advance_time(1)

    assert [record["reason"] for record in records] == ["ran out of memory"]


@pytest.mark.virtual_time
async def test_new_version_ends_a_crash_loop_at_once():
    recorder = EventRecorder(EventStream(), ServiceMetrics())
    await crash(recorder, 9, uptime=1)
    replica = Replica(ReplicaIdentity("Server-1", 1))
    replica.set_target(replica.target.model_copy(update={"number": 2}))

    with capture_logs() as records:
        recorder.on_replica_event("up", replica)
        await advance_time(1)

    assert [(record["code"], record["version"]) for record in records] == [(LogCode.REPLICA_UP, 2)]


@pytest.mark.virtual_time
async def test_occasional_crashes_are_logged_in_full():
    with capture_logs() as records:
        await crash(EventRecorder(EventStream(), ServiceMetrics()), 10, uptime=31)

    assert len(records) == 50
    assert not any("in_a_row" in record for record in records)
