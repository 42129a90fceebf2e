"""How an instance is drained, stopped and kept, and how its end is explained."""

import asyncio
import signal

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules.exit_reasons import (
    UNHEALTHY_REASON,
    describe_container_exit,
    describe_exit,
    describe_kill,
)
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from loadbalancer.platform.deploy.request import DeploymentRequest
from tests.support.assertions import raises_code
from tests.support.fleet.deployments import get_stage, start_rollback
from tests.support.fleet.fakes import (
    advance_time,
    configure,
    make_service,
    now,
    running_fleet,
    running_service,
)
from tests.support.fleet.programs import (
    BROKEN,
    COMPOSE,
    STATUS_500,
    TIMED_OUT,
    Program,
    ProgramBackend,
    get_status,
    list_reasons,
    returning,
    with_worker,
)

STOP_FIRST = ServiceSpec(update_order="stop-first")
OUT_OF_MEMORY = describe_container_exit(137, True, 0)


@pytest.mark.parametrize(
    ("kind", "duration", "signaled_at", "is_cut"),
    [
        ("request", 0, 0, False),
        ("request", 4, 4, False),
        ("request", 20, 10, True),
        ("stream", 10.5, 10.5, True),
        ("stream", 20, 11, True),
        ("lease", 4, 4, False),
        ("lease", 20, 11, True),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_stop_signal_waits_for_the_drain_and_for_streams_to_close(kind, duration, signaled_at, is_cut):
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, drain=10.0) as (pool, _):
        program, (upstream,), started_at = backend.program(), pool.snapshot.upstreams, now()
        loop, closed_at = asyncio.get_running_loop(), []
        upstream.on_retired.append(lambda: closed_at.append(now() - started_at))

        if kind == "lease":
            upstream.leases += 1
            loop.call_later(duration, upstream.end_lease, 0)
        else:
            upstream.acquire()
            loop.call_later(duration, upstream.release)
        if kind == "stream":
            upstream.on_drain_end.add(lambda: None)

        await pool.remove(1)
        await advance_time(20)
        assert program.signaled_at - started_at == pytest.approx(signaled_at)
        assert (upstream.drain_expired, upstream.silent, upstream.has_stopped) == (is_cut, False, False)
        assert closed_at == [pytest.approx(duration)], "its connections are closed after the last request"


@pytest.mark.parametrize(
    ("fault", "is_cut", "moves_reads", "moves_writes"),
    [
        ("crash", False, True, True),
        ("hang", True, True, True),
        ("hang on a lost node", True, True, False),
        ("unhealthy", True, False, False),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_requests_leave_a_failed_instance_only_if_it_cannot_respond(
    fault, is_cut, moves_reads, moves_writes
):
    backend = ProgramBackend(Program(confirms_stop=fault != "hang on a lost node"))
    async with running_fleet(backend, replicas=1, drain=60.0) as (pool, _):
        (upstream,), container = pool.snapshot.upstreams, backend.container("Server-1")
        closed = asyncio.Event()
        upstream.on_retired.append(closed.set)
        upstream.acquire()

        if fault == "crash":
            backend.crash("Server-1")
        elif fault == "unhealthy":
            backend.instance().mark_exited(UNHEALTHY_REASON)
        else:
            backend.program().heartbeat = BROKEN
        await advance_time(8)

        assert container.id not in backend.engine.containers, "a failed instance gets no drain"
        assert (upstream.drain_expired, upstream.silent, upstream.has_stopped) == (
            is_cut,
            moves_reads,
            moves_writes,
        )
        assert [replica.instances for replica in pool.replica_set.replicas] == [[backend.instance()]]

        upstream.release()
        assert closed.is_set()


@pytest.mark.parametrize(
    ("spec", "state", "stop_timeout"),
    [
        (ServiceSpec(), "hung", 5),
        (ServiceSpec(), "paused", 0),
        (ServiceSpec(), "suspended", 0),
        (STOP_FIRST, "hung", 0),
        (COMPOSE, "hung", 0),
        (STOP_FIRST, "healthy", 5),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_hung_instance_is_killed_at_once_only_if_waiting_is_useless_or_harmful(
    spec, state, stop_timeout
):
    backend = ProgramBackend(Program(inspector={"is_stopped": returning(state == "suspended")}))
    async with running_fleet(backend, replicas=1, spec=spec, stop=5.0) as (pool, _):
        program = backend.program()
        program.stop_seconds = 60

        if state == "healthy":
            await pool.restart("Server-1")
        else:
            program.heartbeat = TIMED_OUT
            backend.instance().set_paused(state == "paused")
        await advance_time(12)

        assert program.killed_at - (program.signaled_at or program.killed_at) == pytest.approx(stop_timeout)


@pytest.mark.parametrize(("old", "new", "expected"), [(1, 3, 3), (3, 1, 3), (1, None, 2), (1, 1, 1)])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_worker_gets_the_longer_of_its_old_and_its_new_stop_timeout(old, new, expected):
    backend = ProgramBackend()
    async with running_service(
        backend, replicas=1, spec=with_worker(stop_timeout=old), stop=2.0, min_uptime=0.5
    ) as (
        service,
        _,
    ):
        await advance_time(1)
        program = backend.program("worker-1")
        program.stop_seconds = 60

        await configure(service, with_worker(stop_timeout=new, env=(("A", "1"),)))
        await advance_time(4)
        assert program.killed_at - program.signaled_at == pytest.approx(expected)


@pytest.mark.parametrize(
    ("output", "delay", "is_explained"),
    [(["KeyError"], 2.9, True), (["KeyError"], 3.1, False), ([], 1, False)],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_output_that_follows_a_crash_is_added_to_its_reason(output, delay, is_explained):
    backend = ProgramBackend(Program(output=output, output_delay=delay))
    async with running_fleet(backend, replicas=1) as (pool, events):
        program = backend.program()
        backend.crash("Server-1", OUT_OF_MEMORY)
        await advance_time(3.05)

        assert [reason.output for reason in list_reasons(events, "explained")] == output * is_explained
        assert ("KeyError" in get_status(pool)["reason"]) == is_explained
        assert program.removed_at is not None


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_late_output_does_not_replace_a_newer_reason():
    backend = ProgramBackend(Program(output=["first"], output_delay=2))
    async with running_fleet(backend, replicas=1, backoff=0.1, backoff_max=0.1) as (pool, _):
        backend.next_program = Program(output=["second"])
        backend.crash("Server-1")
        await advance_time(1)
        backend.crash("Server-1")
        await advance_time(2)
        assert get_status(pool)["reason"].output == "second"


@pytest.mark.parametrize(
    ("heartbeat", "output", "keeps_summary"),
    [
        (TIMED_OUT, [], True),
        (TIMED_OUT, ["waiting for a lock"], True),
        (TIMED_OUT, ["KeyError: 1"], False),
        (STATUS_500, ["KeyError: 1"], True),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_hang_is_explained_by_its_output(heartbeat, output, keeps_summary):
    backend = ProgramBackend(Program(output=output))
    async with running_fleet(backend, replicas=1) as (pool, events):
        backend.program().heartbeat = heartbeat
        await advance_time(8)

        (symptom,), reason = list_reasons(events, "down"), get_status(pool)["reason"]
        assert list_reasons(events, "explained") == [reason] * len(output)
        assert (reason.code, reason.output) == (symptom.code, "".join(output))
        assert (reason.summary == symptom.summary) == keeps_summary


@pytest.mark.parametrize("earlier_output", [[], ["collecting garbage"]])
@pytest.mark.parametrize(
    ("exit_reason", "is_cause"),
    [(OUT_OF_MEMORY, True), (describe_kill(signal.SIGABRT), True), (describe_kill(signal.SIGTERM), False)],
    ids=["out of memory", "SIGABRT", "SIGTERM"],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_crash_of_a_hung_instance_becomes_the_reason(earlier_output, exit_reason, is_cause):
    backend = ProgramBackend(Program(output=earlier_output, stop_seconds=2, exit_reason=exit_reason))
    async with running_fleet(backend, replicas=1) as (pool, _):
        program = backend.program()
        program.heartbeat = BROKEN
        await advance_time(4)
        assert program.signaled_at is not None

        program.output = [*earlier_output, "the heap is full"]
        await advance_time(2)
        reason = get_status(pool)["reason"]
        assert reason.code is (exit_reason.code if is_cause else ReasonCode.HEALTH_CHECK_BROKEN)
        assert ("the heap is full" in reason) == is_cause


@pytest.mark.parametrize("misses_heartbeat", [False, True])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_external_stop_is_not_explained_as_a_hang(misses_heartbeat):
    backend = ProgramBackend(Program(output=["KeyError: 1"]))
    async with running_fleet(backend, replicas=1) as (_, events):
        backend.program().heartbeat = BROKEN if misses_heartbeat else None
        await advance_time(1.5)

        backend.stop_externally("Server-1")
        await advance_time(8)
        assert not list_reasons(events, "explained")


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_timeout_is_not_explained_as_a_hang():
    service, events = make_service(
        ProgramBackend(Program(TIMED_OUT, output=["KeyError: 1"])), replicas=1, start=2.0
    )
    await service.open()
    await advance_time(3)
    assert (events.hostnames_for("down"), events.hostnames_for("explained")) == (["Server-1"], [])
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_kill_by_docker_stop_is_not_blamed_on_the_stop_timeout():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1):
        container, program = backend.stop_externally("Server-1"), backend.program()
        await advance_time(1)
        exited_at = now()

        with capture_logs() as logs:
            backend.engine.terminate(container, describe_kill(signal.SIGKILL))
            await advance_time(4)
        assert LogCode.STOP_TIMEOUT_EXCEEDED not in [record["code"] for record in logs]
        assert program.removed_at - exited_at == pytest.approx(3), "it may have been a `docker restart`"


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_handover_ends_the_heartbeats_and_leaves_the_instance_running():
    heartbeats = []
    backend = ProgramBackend(Program(lambda *_: heartbeats.append(now())))
    service, _ = make_service(backend, replicas=1)
    await service.open()
    await advance_time(2)

    await service.close(keep=True)
    heartbeats.clear()
    await advance_time(5)
    assert (heartbeats, backend.container("Server-1").running) == ([], True)


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_removal_does_not_wait_for_a_docker_restart():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1) as (pool, _):
        container, started_at = backend.stop_externally("Server-1"), now()
        asyncio.get_running_loop().call_later(1, backend.engine.terminate, container, describe_exit(0))

        await pool.remove(1)
        assert now() - started_at == pytest.approx(1)


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_each_request_to_stop_gets_three_attempts():
    backend = ProgramBackend()
    service, _ = make_service(backend, replicas=1)
    await service.open()
    await advance_time(1)
    backend.engine.is_unreachable = True

    with capture_logs() as logs:
        with raises_code(BackendError, ErrorCode.REPLICA_STOP_FAILED):
            await service.pool.remove(1)
        assert sum(record["code"] == LogCode.REPLICA_STOP_FAILED for record in logs) == 3

        assert await service.pool.drain()
        assert sum(record["code"] == LogCode.REPLICA_STOP_FAILED for record in logs) == 6

    backend.engine.reconnect()
    await service.close()
    assert not backend.engine.containers


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_that_fails_leaves_nothing_to_stop():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1) as (pool, _):
        backend.engine.refuse = lambda _: "no room"
        with pytest.raises(BackendError, match="no room"):
            await pool.add(1)
        assert (len(backend.started), backend.stops) == (2, [])


@pytest.mark.parametrize(("bake", "stopped_at"), [(0, 3), (1, 3), (5, 5)])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_replaced_version_serves_its_assets_for_the_skew_window(bake, stopped_at):
    backend = ProgramBackend()
    async with running_service(backend, replicas=1, skew=3.0) as (service, _):
        program, started_at = backend.program(), now()
        service.pool.snapshot.upstreams[0].record_answer(200)
        await service.deployer.deploy(DeploymentRequest(bake=bake))

        for seconds, versions in ((2.9, [2, 1]), (0.2, [])):
            await advance_time(seconds)
            assert [upstream.version for upstream in service.pool.snapshot.fallbacks] == versions

        await advance_time(3)
        assert program.signaled_at - started_at == pytest.approx(stopped_at, abs=0.5)


@pytest.mark.parametrize("end", ["crash", "external stop"])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_rollback_does_not_return_to_an_instance_that_has_ended_in_reserve(end):
    backend = ProgramBackend()
    async with running_service(backend, replicas=1) as (service, events):
        old = backend.container("Server-1")
        await service.deployer.deploy(DeploymentRequest(bake=60))
        await advance_time(1)
        assert old.running

        if end == "crash":
            backend.crash(old.name)
        else:
            backend.stop_externally(old.name)
        await advance_time(9)
        assert old.id not in backend.engine.containers

        await start_rollback(service)
        await advance_time(2)
        assert (get_status(service.pool)["version"], events.hostnames_for("down")) == (1, [])


def list_kept_versions(backend):
    return [instance.version.number for instance in backend.suspended.values()]


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_compose_container_is_kept_until_its_replica_is_removed():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, spec=COMPOSE) as (pool, _):
        backend.engine.refuse = lambda _: "no room"
        backend.crash("Server-1")
        await advance_time(1)
        assert list_kept_versions(backend) == [1]

        await pool.remove(1)
        await advance_time(1)
        assert not backend.suspended


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_compose_container_is_kept_until_no_rollback_needs_it():
    backend = ProgramBackend()
    spec = COMPOSE.model_copy(update={"update_order": "stop-first"})
    async with running_service(backend, replicas=1, spec=spec) as (service, _):
        await service.deployer.deploy(DeploymentRequest(bake=5))
        await advance_time(4)
        assert list_kept_versions(backend) == [1]

        await advance_time(4)
        assert (get_stage(service), backend.suspended) == ("done", {})


@pytest.mark.parametrize(("spec", "kept"), [(COMPOSE, [1, 1]), (ServiceSpec(), [])])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_shutdown_keeps_only_compose_containers(spec, kept):
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=2, spec=spec):
        backend.engine.refuse = lambda _: "no room"
        backend.crash("Server-1")
        await advance_time(1)

    assert list_kept_versions(backend) == kept


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_removed_compose_replica_leaves_no_container_that_an_earlier_run_has_kept():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, spec=COMPOSE) as (pool, _):
        backend.suspended[backend.instance().id] = backend.instance()
        await pool.remove(1)
        await advance_time(1)
        assert not backend.suspended
