"""A restart that nobody has ordered lets the old instance finish its work, within limits."""

import asyncio
import signal

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.freeze import freeze
from loadbalancer.fleet.model.unattended_restart import UnattendedRestart
from loadbalancer.fleet.rules.exit_reasons import describe_exit, describe_kill
from tests.support.fleet.fakes import advance_time, make_service, now, running_fleet
from tests.support.fleet.programs import ProgramBackend, list_reasons, with_worker

OPERATION = "a backup"


def count_records(logs, code):
    return sum(record["code"] == code for record in logs)


def cut_after(seconds, pool):
    if seconds is not None:
        asyncio.get_running_loop().call_later(seconds, pool.replica_set.cut_unattended_restarts, OPERATION)


@pytest.mark.parametrize(
    ("duration", "causes_downtime", "cut_at", "signaled_at", "is_cut_logged"),
    [
        (1, False, None, 1, False),
        (4, False, None, 4, False),
        (9, False, None, 6, False),
        (9, True, None, 2, False),
        (9, False, 3, 3, True),
        (9, False, 1, 2, True),
        (1.5, False, 1, 1.5, False),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_request_in_flight_extends_the_drain_to_the_response_timeout(
    duration, causes_downtime, cut_at, signaled_at, is_cut_logged
):
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, drain=2.0, response=6.0) as (pool, _):
        program, (upstream,), started_at = backend.program(), pool.snapshot.upstreams, now()
        upstream.acquire()
        upstream.work.reported["a proxy process"] = now()
        asyncio.get_running_loop().call_later(duration, upstream.work.reported.clear)
        asyncio.get_running_loop().call_later(duration, upstream.release)
        cut_after(cut_at, pool)

        with capture_logs() as logs:
            terms = UnattendedRestart(causes_downtime=causes_downtime)
            await pool.restart_unattended(backend.instance(), terms)
            await advance_time(2.1)
            assert upstream.is_closing_websockets == (duration > 2), "WebSockets get no extension"
            await advance_time(8)

        assert program.signaled_at - started_at == pytest.approx(signaled_at, abs=0.11)
        assert count_records(logs, LogCode.MEMORY_RESTART_CUT_SHORT) == is_cut_logged


async def restart_busy_worker(backend, job_seconds, limit=30):
    """Start a worker with a `stop-timeout` of 5 s, and restart it with `limit` seconds for its job."""
    service, events = make_service(backend, replicas=0, spec=with_worker(), stop=5.0, min_uptime=1.0)
    await service.open()
    await advance_time(2)

    program = backend.program("worker-1")
    program.stop_seconds = job_seconds
    await service.pool.restart_unattended(backend.instance("worker-1"), UnattendedRestart(limit))
    return service, events, program


@pytest.mark.parametrize(
    ("job_seconds", "cut_at", "ended_at", "kill_reason", "is_cut_logged"),
    [
        (20, None, 20, None, False),
        (60, None, 30, "30 s after its stop signal", False),
        (60, 10, 15, f"5 s after {OPERATION}", True),
        (12, 10, 12, None, True),
        (60, 27, 30, "30 s after its stop signal", False),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_worker_may_finish_its_job_until_an_operation_cannot_wait(
    job_seconds, cut_at, ended_at, kill_reason, is_cut_logged
):
    service, events, program = await restart_busy_worker(ProgramBackend(), job_seconds)
    cut_after(cut_at, service.pool)
    with capture_logs() as logs:
        await advance_time(40)

    assert program.removed_at - program.signaled_at == pytest.approx(ended_at, abs=0.02)
    reasons = list_reasons(events, "killed")
    assert [kill_reason in reason for reason in reasons] == [True] * bool(kill_reason)
    assert any("make it exit" in reason for reason in reasons) == (ended_at == 30)
    assert count_records(logs, LogCode.MEMORY_RESTART_CUT_SHORT) == is_cut_logged
    await service.close()


@pytest.mark.parametrize(
    ("exit_reason", "cut_at", "ended_at", "is_killed"),
    [
        (describe_exit(0), None, 20, False),
        (describe_kill(signal.SIGKILL), None, 20, True),  # The engine keeps the first timeout.
        (None, None, 30, True),
        (None, 10, 15, True),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_next_load_balancer_waits_for_the_job_without_a_second_signal(
    exit_reason, cut_at, ended_at, is_killed
):
    backend = ProgramBackend()
    first, _, program = await restart_busy_worker(backend, 60)
    await first.close(keep=True)

    backend = ProgramBackend(previous=backend)
    second, events = make_service(backend, replicas=0, spec=with_worker(), stop=5.0)
    await second.open()
    cut_after(cut_at, second.pool)

    container = backend.engine.containers["worker-1#1"]
    if exit_reason:
        asyncio.get_running_loop().call_later(20, backend.engine.terminate, container, exit_reason)
    with capture_logs() as logs:
        for seconds, is_running in ((ended_at - 0.1, True), (0.2, False)):
            await advance_time(seconds)
            assert container.running == is_running
        await advance_time(4)

    assert program.removed_at is not None
    assert len(list_reasons(events, "killed")) == is_killed
    assert count_records(logs, LogCode.STOP_TIMEOUT_EXCEEDED) == is_killed
    await second.close()


@pytest.mark.parametrize(("limit", "frozen_at"), [(100, 10), (101, 2)])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_freeze_waits_for_a_job_only_if_its_time_is_short(limit, frozen_at):
    service, _, program = await restart_busy_worker(ProgramBackend(), 10, limit)
    async with freeze([service.pool.freezer]):
        assert now() - program.signaled_at == pytest.approx(frozen_at, abs=0.2)
    await service.close()
