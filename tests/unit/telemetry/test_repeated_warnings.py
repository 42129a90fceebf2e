"""The log counts what repeats: a warning, or the lines of a replica in a crash loop. In virtual time."""

from contextlib import contextmanager

import structlog
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.instance import ReplicaIdentity
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.platform.service.event_recorder import EventRecorder
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.telemetry.repeated_warnings import RepeatedWarningFilter
from tests.support.fleet.fakes import advance_time, scenario


@contextmanager
def filtered_log():
    with capture_logs(processors=[RepeatedWarningFilter()]) as records:
        yield structlog.get_logger(), records


def fail_request(log, number, reason="no replica at port {}"):
    log.warning(
        "request failed", code=LogCode.REQUEST_FAILED, reason=reason.format(number), target=f"/{number}"
    )


@scenario
async def test_repeats_are_counted_until_a_quiet_period():
    with filtered_log() as (log, records):
        for number in range(200):
            fail_request(log, number)
            await advance_time(0.35)
        await advance_time(60)
        fail_request(log, 200)

    assert [record.get("more") for record in records] == [None] * 5 + [81, 86, 28, None]
    assert records[-2]["target"] == "/199"


@scenario
async def test_other_warnings_errors_and_refused_passwords_are_all_logged():
    with filtered_log() as (log, records):
        for number in range(10):
            fail_request(log, number, reason="abcdefghij"[number])
            log.warning("missed", code=LogCode.HEALTH_CHECK_FAILED, replica=f"Server-{number}")
            log.warning("password refused", code=LogCode.PASSWORD_REJECTED)
            log.error("request failed", code=LogCode.REQUEST_FAILED)

    assert len(records) == 40


@scenario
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


@scenario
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


@scenario
async def test_occasional_crashes_are_logged_in_full():
    with capture_logs() as records:
        await crash(EventRecorder(EventStream(), ServiceMetrics()), 10, uptime=31)

    assert len(records) == 50
    assert not any("in_a_row" in record for record in records)
