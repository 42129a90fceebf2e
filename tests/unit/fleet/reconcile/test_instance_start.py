"""When a new instance counts as ready, and what its user is told if it does not."""

import asyncio
from dataclasses import replace
from functools import partial
from itertools import pairwise
from unittest import mock

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.freeze import freeze
from loadbalancer.fleet.health.probe.prober import make_refused_miss
from loadbalancer.fleet.model.dependencies import DependencyState
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.inspector import Healthcheck
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.reconcile.instance_runner import InstanceRunner
from loadbalancer.fleet.reconcile.planner import MAX_CONCURRENT_STARTS
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.net.hostnames import LOOPBACK, LOOPBACK_V6
from loadbalancer.platform.service.builder import ServiceContext
from loadbalancer.routing.server_kind import ServerKind
from tests.support.assertions import assert_mentions, raises_code
from tests.support.fleet import fakes
from tests.support.fleet.deployments import QUICK_DEPLOYMENT, get_stage
from tests.support.fleet.fakes import (
    FakeEventRecorder,
    advance_time,
    make_service,
    make_snapshot,
    now,
    running_fleet,
    running_service,
)
from tests.support.fleet.programs import (
    COMPOSE,
    NO_ROUTE,
    REFUSED,
    STATUS_500,
    STATUS_503,
    TIMED_OUT,
    UNSENT,
    Program,
    ProgramBackend,
    get_status,
    list_reasons,
    returning,
    with_worker,
)

LOST_NODE = {"find_network_failure": returning(Reason("its node is lost", ReasonCode.NODE_UNREACHABLE))}
PASSING_CHECK = {"run_healthcheck": returning("")}
FAILING_CHECK = {"run_healthcheck": returning("the check has failed")}

MORE_TIME, STILL_STARTING, OTHER_PORT = "--start-timeout", "still be starting", "LB_REPLICA_PORT"
OVERLAY_PORTS, OUTPUT = "4789/udp", "KeyError"


async def fail_to_add(program, **options):
    """Add a replica whose program does not start. Return the reason, and the seconds that it took."""
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, **options) as (pool, _):
        backend.next_program, started_at = program, now()
        with pytest.raises(BackendError) as raised:
            await pool.add(1)
        return Reason.from_source(raised.value), now() - started_at


def listening_on(*addresses, heartbeat=REFUSED):
    return Program(heartbeat, LOOPBACK, inspector={"find_listen_addresses": lambda: addresses})


def exposing(port, heartbeat=REFUSED):
    return Program(heartbeat, inspector={"exposed_ports": (port,)})


SILENT = replace(TIMED_OUT, hint="look at the firewall")

# The added replica gets port 2.
DIAGNOSES = {
    "other port": (listening_on("127.0.0.1:9"), ReasonCode.WRONG_PORT, {"127.0.0.1:9"}),
    "no port": (listening_on(), ReasonCode.NOT_LISTENING, {MORE_TIME, STILL_STARTING}),
    "too late": (listening_on("0.0.0.0:2"), ReasonCode.NOT_LISTENING, {MORE_TIME}),
    "silent process": (
        listening_on("127.0.0.1:9", heartbeat=SILENT),
        ReasonCode.HEALTH_CHECK_TIMEOUT,
        {MORE_TIME},
    ),
    "unknown ports": (
        Program(REFUSED, LOOPBACK),
        ReasonCode.HEALTH_CHECK_REFUSED,
        {MORE_TIME, STILL_STARTING},
    ),
    "container": (Program(REFUSED), ReasonCode.PORT_UNREACHABLE, {MORE_TIME, STILL_STARTING}),
    "exposes its port": (exposing(2), ReasonCode.PORT_UNREACHABLE, {MORE_TIME, STILL_STARTING}),
    "exposes another": (exposing(80), ReasonCode.PORT_UNREACHABLE, {MORE_TIME, STILL_STARTING, OTHER_PORT}),
    "silent container": (exposing(80, SILENT), ReasonCode.PORT_UNREACHABLE, {MORE_TIME}),
    "remote": (
        Program(SILENT, inspector={"has_remote_address": True}),
        ReasonCode.NETWORK_UNREACHABLE,
        set(),
    ),
    "no address": (Program(host=""), ReasonCode.HEALTH_CHECK_REFUSED, {MORE_TIME}),
    "failing handler": (Program(STATUS_500, output=[OUTPUT]), ReasonCode.HEALTH_CHECK_BAD_STATUS, {OUTPUT}),
    "quiet handler": (Program(STATUS_500), ReasonCode.HEALTH_CHECK_BAD_STATUS, {MORE_TIME}),
    "readiness check": (
        Program(inspector={"check_ready": returning(OUTPUT)}),
        ErrorCode.START_TIMEOUT,
        {OUTPUT},
    ),
    "loading": (
        Program(STATUS_503, output=[OUTPUT]),
        ReasonCode.HEALTH_CHECK_BAD_STATUS,
        {MORE_TIME, OUTPUT},
    ),
    "slow": (Program(TIMED_OUT, output=[OUTPUT]), ReasonCode.HEALTH_CHECK_TIMEOUT, {MORE_TIME, OUTPUT}),
}


@pytest.mark.parametrize(("program", "code", "expected"), DIAGNOSES.values(), ids=DIAGNOSES)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_timeout_gives_only_the_advice_that_fits(program, code, expected):
    reason, seconds = await fail_to_add(program, start=1.5)

    details = (MORE_TIME, STILL_STARTING, OTHER_PORT, OVERLAY_PORTS, OUTPUT, "127.0.0.1:9", "extended")
    assert (reason.code, {detail for detail in details if detail in reason}) == (code, expected)
    assert seconds == pytest.approx(1.5, abs=0.02)


@pytest.mark.parametrize(
    ("heartbeat", "timeout", "is_blamed"),
    [(TIMED_OUT, 4.5, False), (TIMED_OUT, 5.5, True), (NO_ROUTE, 5.5, True), (REFUSED, 5.5, False)],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_network_is_blamed_only_for_five_seconds_of_silence(heartbeat, timeout, is_blamed):
    reason, _ = await fail_to_add(Program(heartbeat, inspector=LOST_NODE), start=timeout)
    assert (reason.code is ReasonCode.NODE_UNREACHABLE, OVERLAY_PORTS in reason) == (is_blamed, is_blamed)


@pytest.mark.parametrize("is_known", [False, True], ids=["found by a heartbeat", "found by the backend"])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_adopted_instance_that_the_network_does_not_reach_is_kept(is_known):
    class Backend(ProgramBackend):
        async def find_instances(self):
            instances = await super().find_instances()
            if is_known:
                instances[0].mark_unreachable("its node is lost")
            return instances

    backend = ProgramBackend()
    first, _ = make_service(backend, replicas=1, start=3.0)
    await first.open()
    await advance_time(1)
    await first.close(keep=True)

    program = backend.program()
    program.heartbeat = TIMED_OUT
    program.inspector = {**LOST_NODE, "check_ready": returning("no response" if is_known else "")}

    second, _ = make_service(Backend(previous=backend), replicas=1, start=3.0)
    await second.open()
    await advance_time(1.5)
    assert get_status(second.pool)["id"] == "Server-1#2", "a temporary replacement takes over at once"

    await advance_time(10)
    assert program.removed_at is None
    await second.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_started_and_adopted_instances_are_passed_on_for_their_output():
    backend, reported = ProgramBackend(), []
    replica_set = ReplicaSet(FakeEventRecorder(), PoolOptions(make_snapshot))
    runner = InstanceRunner(backend, backend, replica_set, reported.append, check_pages=mock.AsyncMock())

    replica = Replica(ReplicaIdentity("Server-1", 1))
    adopted, new = replica.create_instance(), replica.create_instance()
    await backend.start(adopted)
    for instance in (adopted, new):
        runner.launch(replica, instance)

    await advance_time(1)
    assert reported == [adopted, new]
    await runner.detach_all()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_waits_for_a_dependency_and_says_so(monkeypatch):
    database = [DependencyState("database", is_healthy=False)]
    monkeypatch.setattr(fakes, "ServiceContext", partial(ServiceContext, list_dependencies=lambda: database))
    backend = ProgramBackend()
    service, _ = make_service(backend, replicas=0, start=1.0)
    await service.open()

    adding = asyncio.create_task(service.pool.add(1, ["new"]))
    await advance_time(2)
    assert ("database" in get_status(service.pool, "new")["reason"], backend.started) == (True, [])

    database.clear()
    assert await adding == ["new"]
    await service.close()


@pytest.mark.parametrize(("volumes", "attempts"), [((), 2), (("data:/data",), 1)])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_unreachable_instance_is_started_elsewhere_unless_it_has_a_volume(volumes, attempts):
    backend = ProgramBackend(Program(TIMED_OUT, inspector=LOST_NODE))
    service, _ = make_service(backend, replicas=1, spec=ServiceSpec(image="shop", volumes=volumes), start=6.5)
    await service.open()
    await advance_time(10)
    assert len(backend.started) == attempts
    await service.close()


@pytest.mark.parametrize("command", ["restart", "deploy"])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_command_does_not_wait_for_the_network_of_a_volume(command):
    backend = ProgramBackend()
    spec = ServiceSpec(
        image="shop",
        volumes=("data:/data",),
        update_order="start-first" if command == "restart" else "stop-first",
    )

    # A single replica with a volume would stop first.
    replicas = 2 if command == "restart" else 1
    async with running_service(backend, replicas=replicas, spec=spec, start=8.0) as (service, _):
        backend.next_program = Program(TIMED_OUT, inspector=LOST_NODE)
        if command == "restart":
            with raises_code(BackendError, ErrorCode.START_TIMEOUT, OVERLAY_PORTS):
                await asyncio.wait_for(service.pool.restart("Server-1"), 9)
        else:
            await service.deployer.deploy(QUICK_DEPLOYMENT)
            await advance_time(9)
            assert backend.programs["Server-1#2"].removed_at is not None


@pytest.mark.parametrize(
    ("host", "output", "code"),
    [
        (LOOPBACK, "Address already in use", ReasonCode.PORT_IN_USE),
        (LOOPBACK, "SyntaxError", ReasonCode.EXITED),
        ("192.0.2.1", "Address already in use", ReasonCode.EXITED),  # A container has all ports to itself.
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_exit_during_the_start_is_reported_with_its_output(host, output, code):
    program = Program(REFUSED, host, [output], lifetime=0.5, exit_reason=describe_exit(1), output_delay=2)
    reason, seconds = await fail_to_add(program)

    assert (reason.code, reason.output, "$PORT" in reason) == (code, output, code is ReasonCode.PORT_IN_USE)
    assert seconds == pytest.approx(2.5, abs=0.02)


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_add_fails_if_a_ready_replica_exits_while_another_starts():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1) as (pool, _):
        backend.next_program = Program(TIMED_OUT, output=[OUTPUT])
        adding = asyncio.create_task(pool.add(2, ["quick", "slow"]))
        await advance_time(0.5)
        backend.program("quick").heartbeat = None
        await advance_time(2)

        backend.crash("quick")
        with raises_code(BackendError, ErrorCode.REPLICA_START_FAILED, "quick", OUTPUT):
            await asyncio.wait_for(adding, 1)


@pytest.mark.parametrize(
    ("host", "own", "on_ipv6", "address"),
    [
        (LOOPBACK, REFUSED, None, "[::1]:1"),
        (LOOPBACK, REFUSED, STATUS_500, "[::1]:1"),
        (LOOPBACK, REFUSED, STATUS_503, "[::1]:1"),
        (LOOPBACK, REFUSED, REFUSED, "127.0.0.1:1"),
        (LOOPBACK, REFUSED, UNSENT, "127.0.0.1:1"),
        (LOOPBACK, STATUS_500, None, "127.0.0.1:1"),
        (LOOPBACK, None, None, "127.0.0.1:1"),
        ("192.0.2.1", REFUSED, None, "192.0.2.1:1"),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_process_that_listens_only_on_ipv6_is_found_there(host, own, on_ipv6, address):
    backend = ProgramBackend(Program(lambda target, _: on_ipv6 if target == LOOPBACK_V6 else own, host))
    service, _ = make_service(backend, replicas=1)
    await service.open()
    await advance_time(0.02)

    status = get_status(service.pool)
    is_up = (on_ipv6 if address.startswith("[") else own) is None
    assert (status["address"], status["state"]) == (address, "up" if is_up else "starting")
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_timeout_doubles_three_times():
    backend = ProgramBackend(Program(TIMED_OUT))
    service, events = make_service(backend, replicas=1, start=2.0, backoff=0.01, backoff_max=0.01)
    await service.open()
    await advance_time(47)

    assert [round(later - earlier) for (earlier, _), (later, _) in pairwise(backend.started)] == [
        2,
        4,
        8,
        16,
        16,
    ]
    assert ["extended" in reason for reason in list_reasons(events, "down")] == [False] + [True] * 4
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_may_take_twice_as_long_as_the_slowest_recent_one():
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, start=2.0) as (pool, _):
        backend.next_program = Program(boot_seconds=1.48)
        await pool.add(1)

        backend.next_program = Program(TIMED_OUT)
        with raises_code(BackendError, ErrorCode.START_TIMEOUT, "within 3 s"):
            await pool.add(1)


@pytest.mark.parametrize("cause", ["unsent heartbeats", "freeze"])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_start_timeout_does_not_count_what_is_not_the_fault_of_the_program(cause):
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, start=1.0) as (pool, _):
        backend.next_program = Program(REFUSED)
        adding = asyncio.create_task(pool.add(1, ["new"]))
        await advance_time(0.5)
        program = backend.program("new")

        if cause == "freeze":
            async with freeze([pool.freezer]):
                await advance_time(2)
        else:
            program.heartbeat = UNSENT
            await advance_time(2)

        program.heartbeat = REFUSED
        await advance_time(0.8)
        program.heartbeat = None
        assert await adding == ["Server-1", "new"]


@pytest.mark.parametrize(
    ("heartbeat", "has_booted"),
    [(REFUSED, False), (TIMED_OUT, False), (UNSENT, False), (STATUS_500, True), (STATUS_503, True)],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_any_response_lets_the_next_replica_boot(heartbeat, has_booted):
    backend = ProgramBackend(Program(TIMED_OUT))
    service, _ = make_service(backend, replicas=MAX_CONCURRENT_STARTS + 1)
    await service.open()
    await advance_time(0.5)

    backend.program().heartbeat = heartbeat
    await advance_time(1)
    assert len(backend.started) == MAX_CONCURRENT_STARTS + has_booted
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_worker_needs_no_turn_once_its_container_exists():
    backend = ProgramBackend()
    service, _ = make_service(backend, replicas=0, spec=with_worker(replicas=MAX_CONCURRENT_STARTS + 1))
    await service.open()
    await advance_time(1)
    assert len(backend.started) == MAX_CONCURRENT_STARTS + 1
    await service.close()


@pytest.mark.parametrize("hostname", ["Server-1", "worker-1"])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_successor_gets_the_hostname_although_the_first_attempts_fail(hostname):
    class Backend(ProgramBackend):
        async def assign_hostname(self, instance):
            if len(attempts := [*self.attempts, now()]) < 3:
                self.attempts = attempts
                raise BackendError("the engine is busy")
            await super().assign_hostname(instance)

    backend = Backend()
    backend.attempts = []
    async with running_fleet(backend, replicas=1, spec=with_worker(), min_uptime=0.5) as (pool, _):
        await advance_time(1)
        with capture_logs() as logs:
            await pool.restart(hostname)
            await advance_time(3)

        assert backend.container(hostname).id == get_status(pool, hostname)["id"]
        assert backend.attempts[1] > backend.attempts[0]
        assert sum(record["code"] == LogCode.HOSTNAME_TRANSFER_FAILED for record in logs) == 2


@pytest.mark.parametrize(
    ("program", "is_restart", "is_reported"),
    [
        (Program(REFUSED), False, True),
        (Program(REFUSED), True, False),  # Its settings have worked before.
        (Program(STATUS_503), True, True),
        (Program(NO_ROUTE, inspector=LOST_NODE), True, True),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_slow_start_is_reported_once_after_five_seconds(program, is_restart, is_reported):
    backend = ProgramBackend(Program() if is_restart else program)
    service, _ = make_service(backend, replicas=1, backoff=0.01)
    await service.open()
    if is_restart:
        await advance_time(1)
        backend.next_program = program
        backend.crash("Server-1")

    with capture_logs() as logs:
        for seconds, count in ((4.9, 0), (0.4, is_reported)):
            await advance_time(seconds)
            assert sum(record["code"] == LogCode.REPLICA_NOT_READY for record in logs) == count

    assert ("not ready yet" in get_status(service.pool)["reason"]) == is_reported
    await service.close()


CLOSED_PORT = {"check_ready": returning(Reason("its port is closed", ReasonCode.PORT_UNREACHABLE))}


@pytest.mark.parametrize(
    "options",
    [{"heartbeat": make_refused_miss("172.17.0.2", 80)}, {"inspector": CLOSED_PORT}],
    ids=["image", "Compose"],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_closed_port_gets_its_advice_and_the_output_only_at_the_timeout(options):
    backend = ProgramBackend()
    async with running_fleet(backend, replicas=1, start=10.0) as (pool, _):
        backend.next_program = Program(**options, output=[OUTPUT])
        adding = asyncio.create_task(pool.add(1))

        await advance_time(9)
        (starting,) = pool.replica_set.replicas[-1].instances
        assert "not ready yet" in starting.problem
        assert "0.0.0.0" not in starting.problem

        await advance_time(1.1)
        with pytest.raises(BackendError) as raised:
            adding.result()

    reason = Reason.from_source(raised.value)
    assert (raised.value.code, reason.output) == (ErrorCode.START_TIMEOUT, OUTPUT)
    assert "0.0.0.0" in reason.summary


@pytest.mark.parametrize("addresses", [[], ["0.0.0.0:1"]])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_warns_about_a_process_that_others_can_reach(addresses):
    backend = ProgramBackend(Program(inspector={"find_exposed_addresses": returning(addresses)}))
    with capture_logs() as logs:
        async with running_fleet(backend, replicas=1) as (pool, _):
            assert pool.snapshot.upstreams[0].server_kind is ServerKind.KEEP_ALIVE

    warnings = [record["addresses"] for record in logs if record["code"] == LogCode.REPLICA_EXPOSED]
    assert warnings == ([addresses] if addresses else [])


@pytest.mark.parametrize("faults", [4, 5])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_fifth_internal_error_ends_a_start(faults):
    backend = ProgramBackend()
    remaining = [RuntimeError("a bug")] * faults

    def respond(host, spec):
        if remaining:
            raise remaining.pop()

    async with running_fleet(backend, replicas=1) as (pool, _):
        backend.next_program = Program(respond)
        with capture_logs():
            (result,) = await asyncio.gather(pool.add(1, ["new"]), return_exceptions=True)

    if faults == 5:
        assert isinstance(result, BackendError)
        assert_mentions(str(result), "RuntimeError")
    else:
        assert result == ["Server-1", "new"]


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_status_shows_what_delays_a_start():
    class PullingBackend(ProgramBackend):
        async def start(self, instance):
            instance.report_start_delay(Reason("its node is pulling the image"))
            try:
                await advance_time(60)
            finally:
                instance.report_start_delay(Reason("a report that arrives after the timeout"))

    service, events = make_service(PullingBackend(), replicas=1, start=2.0)
    await service.open()
    await advance_time(1)
    assert get_status(service.pool)["reason"] == "its node is pulling the image"

    await advance_time(1.1)
    assert [reason.code for reason in list_reasons(events, "down")] == [ErrorCode.START_TIMEOUT]
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_worker_is_up_after_its_minimum_uptime_without_heartbeats():
    backend = ProgramBackend(Program(REFUSED))
    service, _ = make_service(backend, replicas=0, spec=with_worker(), min_uptime=5.0)
    await service.open()

    for seconds, state in ((4.9, "starting"), (0.2, "up"), (10, "up")):
        await advance_time(seconds)
        assert get_status(service.pool, "worker-1")["state"] == state
    assert len(backend.started) == 1
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_worker_that_exits_early_is_reported_with_its_output():
    backend = ProgramBackend(Program(output=[OUTPUT], lifetime=1, exit_reason=describe_exit(3)))
    service, events = make_service(backend, replicas=0, spec=with_worker())
    await service.open()
    await advance_time(1.1)

    assert [(reason.code, reason.output) for reason in list_reasons(events, "down")] == [
        (ReasonCode.EXITED, OUTPUT)
    ]
    assert not events.hostnames_for("up")
    await service.close()


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_worker_that_fails_its_health_command_is_replaced():
    results = iter(["", "broken", "broken", "broken"])

    async def check():
        return next(results, "")

    backend = ProgramBackend(Program(inspector={"check_health": check}))
    service, events = make_service(backend, replicas=0, spec=with_worker(health_command="check"))
    await service.open()
    await advance_time(32)

    assert [reason.code for reason in list_reasons(events, "down")] == [ReasonCode.UNHEALTHY]
    assert events.hostnames_for("up") == ["worker-1"] * 2
    await service.close()


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize(("check", "stage"), [(PASSING_CHECK, "done"), (FAILING_CHECK, "rolled-back")])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_new_version_must_pass_the_healthcheck_that_the_old_one_passes(order, check, stage):
    backend = ProgramBackend(Program(inspector=PASSING_CHECK))
    spec = ServiceSpec(image="shop", update_order=order)
    async with running_service(backend, replicas=1, spec=spec, start=3.0) as (service, _):
        backend.next_program = Program(inspector=check)
        await service.deployer.deploy(QUICK_DEPLOYMENT)
        await advance_time(2)

        # With `stop-first`, nothing else could take the requests meanwhile.
        is_serving = check is PASSING_CHECK or order == "stop-first"
        assert [upstream.version for upstream in service.pool.snapshot.upstreams] == [2 if is_serving else 1]

        await advance_time(10)
        assert get_stage(service) == stage


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_serving_instance_that_fails_its_required_healthcheck_finishes_its_requests():
    backend = ProgramBackend(Program(inspector=PASSING_CHECK))
    spec = ServiceSpec(image="shop", update_order="stop-first")
    async with running_service(backend, replicas=1, spec=spec, start=2.0) as (service, _):
        backend.next_program = Program(inspector=FAILING_CHECK)
        await service.deployer.deploy(QUICK_DEPLOYMENT)
        await advance_time(1)

        program, (upstream,) = backend.program(), service.pool.snapshot.upstreams
        upstream.acquire()
        await advance_time(3)
        assert (service.pool.snapshot.upstreams, program.signaled_at) == ((), None)

        upstream.release()
        await advance_time(0.1)
        assert program.signaled_at is not None


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_version_that_fails_the_checks_of_its_deployment_gets_no_requests():
    backend = ProgramBackend()
    async with running_service(backend, replicas=1, start=2.0) as (service, events):
        check = Healthcheck(returning("the check has failed"), 0)
        backend.next_program = Program(inspector={"find_fatal_healthcheck": returning(check)})
        await service.deployer.deploy(QUICK_DEPLOYMENT)
        await advance_time(3)
        assert (get_stage(service), events.hostnames_for("replaced")) == ("rolled-back", [])


@pytest.mark.parametrize("lifetime", [None, 1])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_added_compose_replica_waits_for_the_healthcheck_that_its_peer_passes(lifetime):
    backend = ProgramBackend(Program(inspector=PASSING_CHECK))
    async with running_fleet(backend, replicas=1, spec=COMPOSE, start=3.0) as (pool, _):
        backend.instance().record_healthcheck("")
        backend.next_program = Program(output=[OUTPUT], inspector=FAILING_CHECK, lifetime=lifetime)

        started_at = now()
        if lifetime:
            with raises_code(BackendError, ErrorCode.REPLICA_START_FAILED, OUTPUT):
                await pool.add(1)
        else:
            await pool.add(1)
        assert now() - started_at == pytest.approx(lifetime or 3, abs=0.02)
        await pool.remove(pool.size)


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_failing_healthcheck_does_not_keep_a_replica_from_starting():
    program = Program(lambda _, spec: None if spec.has_connect_heartbeat else TIMED_OUT, boot_seconds=0.5)
    backend = ProgramBackend(program)
    service, events = make_service(
        backend, replicas=1, spec=COMPOSE.model_copy(update={"heartbeat_path": "/heartbeat"})
    )
    await service.open()
    await advance_time(0.2)

    backend.instance().record_healthcheck("the check has failed")
    await advance_time(0.4)
    assert events.hostnames_for("up") == ["Server-1"]
    await service.close()
