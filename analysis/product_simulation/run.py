"""Runs a schedule against the simulated load balancer, checking invariants throughout and at the end.

A step does not wait for earlier admin operations or faults to end. After the last step, all faults are
cleared. Within five minutes of virtual time, the fleet must then have the requested number of replicas, all
in rotation with the same version and member list, and no extra containers.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Coroutine, Iterator, MutableMapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import structlog

from analysis.product_simulation import invariants
from analysis.product_simulation.balancer import (
    QUEUE_LIMITS,
    BalancerSetup,
    SimulatedBalancerProcess,
    current_run,
    make_task,
)
from analysis.product_simulation.clients import SimulatedClients
from analysis.product_simulation.engine import SimulatedContainer, SimulatedEngine
from analysis.product_simulation.invariants import InvariantViolationError, require
from analysis.product_simulation.schedule import CAPACITY, Schedule
from analysis.simulation.loop import VirtualTimeLoop
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError, BadRequestError, LoadBalancerError, ShuttingDownError
from loadbalancer.fleet.health.probe.prober import HeartbeatNotReady
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.rules.timing import PoolTiming
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.rollback import RollbackRequest

START_TIMEOUT_SECONDS = 5.0
TIMING = PoolTiming(drain=12.0, stop=2.0, eject=2.0, eject_max=30.0)

SETTLE_TIMEOUT_SECONDS = 300.0
"""How long the fleet may take to reach its required final state after the faults are cleared.

This is longer than a failing replica can be ejected from rotation.
"""

INTERNAL_ERROR_CODES = (
    LogCode.BACKGROUND_TASK_FAILED,
    LogCode.BACKGROUND_TASK_CANCELLED,
    LogCode.INTERNAL_ERROR,
)
"""The log codes that indicate a bug in the load balancer."""


@dataclass
class ScheduleOutcome:
    """The outcome of a simulation.

    Args:
        violation: The violated invariant, or an empty string if all held.
        log: One timestamped line per event.
        statuses: Request counts by status.
    """

    schedule: Schedule
    violation: str = ""
    log: list[str] = field(default_factory=list)
    statuses: Counter[int] = field(default_factory=Counter)


def simulate(schedule: Schedule) -> ScheduleOutcome:
    """Run a schedule. The same schedule always produces the same log, byte for byte."""
    outcome = ScheduleOutcome(schedule)
    faults: list[str] = []
    with _capture_internal_errors(faults), asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        loop = runner.get_loop()
        loop.set_task_factory(make_task)
        loop.set_exception_handler(lambda _, context: faults.append(str(context)))
        world = ProductWorld(schedule, outcome, faults)
        try:
            runner.run(world.run_schedule())
        except Exception as error:
            outcome.violation = f"{type(error).__name__}: {error}"
            world.append_log(f"violation: {error}")
    return outcome


@contextmanager
def _capture_internal_errors(faults: list[str]) -> Iterator[None]:
    """Suppress all log output, and append the internal errors that the load balancer logs to `faults`.

    Errors from a load balancer that has been killed are ignored.
    """

    def capture(_logger: Any, _level: str, event: MutableMapping[str, Any]) -> Any:
        run = current_run.get()
        if event.get("code") in INTERNAL_ERROR_CODES and not (run is not None and run.killed):
            error = event.get("exc_info")
            faults.append(f"{event['event']}: {event.get('task', '')} {error!r}")
        raise structlog.DropEvent

    processors = structlog.get_config()["processors"]
    before = processors.copy()
    processors[:] = [capture]
    structlog.configure(processors=processors)
    try:
        yield
    finally:
        processors[:] = before
        structlog.configure(processors=processors)


class ProductWorld:
    """Executes the steps of one schedule against a simulated engine, load balancer and clients.

    Args:
        outcome: Receives the log and the response statuses as the schedule runs.
        faults: The internal errors that the load balancer has logged.
    """

    def __init__(self, schedule: Schedule, outcome: ScheduleOutcome, faults: list[str]) -> None:
        self._schedule = schedule
        self._outcome = outcome
        self._faults = faults
        self._rng = random.Random(f"world {schedule.seed}")
        self._engine = SimulatedEngine(self._random_delay)
        # In a schedule without faults, no request may be rejected because the queue is full.
        queue_limits = (40.0, 1000) if schedule.is_harmless else QUEUE_LIMITS
        self._scaling = schedule.scaling
        self._setup = BalancerSetup(
            schedule.policy,
            schedule.replicas,
            schedule.scaling.max_replicas if schedule.scaling else CAPACITY,
            schedule.max_concurrency,
            TIMING,
            queue_limits,
            schedule.scaling,
            service=ServiceSpec(start_timeout=START_TIMEOUT_SECONDS),
        )
        self._run: SimulatedBalancerProcess
        self._runs = 0
        self._expected = 0
        self._operations: list[tuple[int, asyncio.Task[Any]]] = []
        self._clients = SimulatedClients(self._engine, self._rng, self.append_log)
        self._clients.statuses = outcome.statuses
        self._deployments = 0
        self._killed_runs: list[SimulatedBalancerProcess] = []
        """The killed load balancers. These references keep their blocked tasks from being garbage-collected.
        """
        self._recovery_timers: list[asyncio.TimerHandle] = []

    def _random_delay(self, limit: float) -> float:
        return self._rng.random() * limit

    def append_log(self, line: str) -> None:
        self._outcome.log.append(
            f"{asyncio.get_running_loop().time() if _is_loop_running() else 0:9.3f} {line}"
        )

    # Lifecycle

    async def run_schedule(self) -> None:
        """Execute the schedule, clear all faults, wait for the required final state, and shut down."""
        loop = asyncio.get_running_loop()
        await self._start_balancer()
        for at, kind, arguments in self._schedule.steps:
            while loop.time() < at:
                await asyncio.sleep(min(0.25, at - loop.time()))
                self._check()
            self.append_log(" ".join([f"* {kind}", *(f"{argument:g}" for argument in arguments)]))
            await getattr(self, "_do_" + kind.replace("-", "_"))(*arguments)
            self._check()
        self._clear_faults()
        self.append_log("* all faults end")
        await self._settle()
        await self._shut_down()

    async def _start_balancer(self) -> None:
        """Start the load balancer, retrying until it succeeds."""
        desired = DesiredService.parse(self._engine.saved_state or "{}")
        deploys = bool(desired.deployments) or desired.applied != self._setup.service  # Needs a replica.
        asleep = desired.members == () and not self._engine.containers and not deploys
        while True:
            self._runs += 1
            rng = random.Random(f"{self._schedule.seed} {self._runs}")
            self._run = SimulatedBalancerProcess.create(self._engine, self._setup, rng, self.append_log)
            self._run.on_attempt = self._clients.on_attempt
            self._clients.run = self._run
            opening = self._run.start(self._run.service.open())
            await asyncio.wait({opening})
            if (error := opening.exception()) is None:
                break
            require(isinstance(error, BackendError), f"the start failed with {error!r}")
            self.append_log(f"the load balancer failed to start: {error}")
            await self._kill()
            await asyncio.sleep(1.0)
        self._expected = len(await self._run.start(self._run.service.pool.members()))
        require(not (asleep and self._expected), "the start woke a service that was scaled to zero")
        self._run.listens = True
        self.append_log(f"the load balancer runs with {self._expected} replicas")

    async def _settle(self) -> None:
        started_at = asyncio.get_running_loop().time()
        pending = "not checked yet"
        while pending and asyncio.get_running_loop().time() - started_at < SETTLE_TIMEOUT_SECONDS:
            await asyncio.sleep(0.5)
            self._check()
            pending = self._describe_unsettled()
        require(
            not pending, f"not settled {SETTLE_TIMEOUT_SECONDS:g} s after the end of all faults: {pending}"
        )

    def _describe_unsettled(self) -> str:
        if self._clients.is_busy:
            return "a request is still pending"
        if any(not task.done() for _, task in self._operations):
            return "an admin operation is still pending"
        expected = self._expected
        for n, operation in self._operations:
            error = operation.exception()
            require(isinstance(error, LoadBalancerError | None), f"an admin operation failed with {error!r}")
            if error is None or (n < 0 and not isinstance(error, BadRequestError | ShuttingDownError)):
                expected += n
        if self._scaling is not None:
            expected = self._scaling.min_replicas  # The load has ended.
        return invariants.describe_unsettled(self._run, self._engine, expected)

    async def _shut_down(self) -> None:
        """Check that one last request succeeds, shut down gracefully, and check that no container is left.

        For a schedule without faults, also check that every request succeeded.
        """
        if self._should_respond():
            require(await self._clients.request() == 200, "the fleet has settled but does not serve requests")
        self._run.listens = False
        closing = self._run.start(self._run.close())
        await asyncio.wait({closing}, timeout=SETTLE_TIMEOUT_SECONDS)
        require(closing.done(), "the shutdown did not finish")
        require(closing.exception() is None, f"the shutdown failed: {closing.exception()!r}")
        self._check_faults()
        require(not self._engine.containers, f"left behind: {list(self._engine.containers)}")
        await self._clients.finish()
        if self._schedule.is_harmless:
            lost = {status: n for status, n in self._outcome.statuses.items() if status != 200}
            require(not lost, f"requests failed in a schedule without faults: {lost}")

    def _should_respond(self) -> bool:
        return self._scaling is not None or bool(self._run.service.pool.snapshot.upstreams)

    def _check(self) -> None:
        self._check_faults()
        invariants.check_invariants(self._run, self._setup.capacity)

    def _check_faults(self) -> None:
        if self._faults:
            raise InvariantViolationError(f"the load balancer logged an internal error: {self._faults[0]}")

    # Requests

    async def _do_requests(self, n: float) -> None:
        self._clients.send(int(n))

    async def _do_load(self, clients: float, seconds: float) -> None:
        self._clients.start_load(int(clients), seconds)

    # Admin operations

    def _submit_operation(self, n: int, work: Coroutine[Any, Any, Any]) -> None:
        """Start an admin operation that changes the replica count by `n` if it succeeds."""
        operation = self._run.start(work)
        operation.add_done_callback(lambda operation: operation.cancelled() or operation.exception())
        self._operations.append((n, operation))

    async def _do_add(self, n: float) -> None:
        self._submit_operation(int(n), self._run.service.pool.add(int(n)))

    async def _do_remove(self, n: float) -> None:
        if self._schedule.is_harmless and self._scaling is None:
            n = min(n, len(self._run.service.pool.snapshot.upstreams) - 1 - self._count_pending_removals())
            if n < 1:
                return  # Removing the last replica would lose requests.
        self._submit_operation(-int(n), self._run.service.pool.remove(int(n)))

    def _count_pending_removals(self) -> int:
        return sum(-n for n, task in self._operations if n < 0 and not task.done())

    async def _do_deploy(self, batch: float, canary: float, bake: float) -> None:
        self._deployments += 1
        request = DeploymentRequest(
            env={"RELEASE": str(self._deployments)}, batch=int(batch), canary=int(canary), bake=bake
        )
        self._submit_operation(0, self._run.service.deployer.deploy(request))

    async def _do_bad_version(self, batch: float, canary: float, bake: float) -> None:
        newest = max((container.version.number for container in self._engine.containers.values()), default=1)
        self._engine.never_ready = lambda container: container.version.number > newest
        await self._do_deploy(batch, canary, bake)

    async def _do_failing_version(self, batch: float, canary: float, bake: float) -> None:
        newest = max((container.version.number for container in self._engine.containers.values()), default=1)
        self._engine.failing = {newest + 1, newest + 2}
        await self._do_deploy(batch, canary, bake)

    async def _do_renew(self, index: float) -> None:
        """Restart the replica at `index`, modulo the number of replicas in rotation."""
        if upstreams := self._run.service.pool.snapshot.upstreams:
            hostname = upstreams[int(index) % len(upstreams)].hostname
            self._submit_operation(0, self._run.service.pool.restart(hostname))

    async def _do_apply(self, release: float) -> None:
        """Apply a configuration with `release` in the environment. A new value starts a deployment."""
        service = ServiceSpec(start_timeout=START_TIMEOUT_SECONDS, env=(("OPTIONS", f"{release:g}"),))
        self._setup = replace(self._setup, service=service)
        self._submit_operation(0, self._run.apply(service))

    async def _do_rollback(self) -> None:
        request = RollbackRequest(expects_reversal=True)
        self._submit_operation(0, self._run.service.deployer.roll_back(request))

    async def _do_pause(self, seconds: float) -> None:
        if self._schedule.is_harmless and self._clients.is_busy:
            # A request waits only as long as the first pause that it meets, so a second one could fail it.
            return
        self._submit_operation(0, self._run.service.pool.pauses.pause(seconds))

    async def _do_resume(self) -> None:
        self._run.context.run(self._run.service.pool.pauses.resume, "a user asked for it")

    async def _do_kill(self, seconds: float) -> None:
        await self._kill()
        await asyncio.sleep(seconds)
        await self._start_balancer()

    async def _kill(self) -> None:
        await self._run.kill()
        self._killed_runs.append(self._run)
        self._operations.clear()

    async def _do_restart(self, seconds: float) -> None:
        """Restart the load balancer gracefully, leaving the replicas for the new process to adopt."""
        run = self._run
        run.listens = False
        closing = run.start(run.service.close(keep=True))
        await asyncio.wait({closing}, timeout=SETTLE_TIMEOUT_SECONDS)
        require(closing.done(), "the shutdown that keeps the replicas did not finish")
        require(
            isinstance(closing.exception(), BackendError | None),
            f"the shutdown failed: {closing.exception()!r}",
        )
        await self._kill()
        await asyncio.sleep(seconds)
        await self._start_balancer()

    # Faults

    def _pick_container(self, index: float) -> SimulatedContainer | None:
        running = list(self._engine.running.values())
        return running[int(index) % len(running)] if running else None

    async def _do_die(self, index: float) -> None:
        if (container := self._pick_container(index)) is not None:
            self._engine.terminate(container, "killed by SIGKILL")

    async def _do_hang(self, index: float) -> None:
        if (container := self._pick_container(index)) is not None:
            self._engine.hung.add(container.id)

    async def _do_overloaded(self, index: float, seconds: float) -> None:
        self._report(index, ReportedLoad.OVERLOADED, seconds)

    async def _do_draining(self, index: float, seconds: float) -> None:
        self._report(index, ReportedLoad.DRAINING, seconds)

    async def _do_unready(self, index: float, seconds: float) -> None:
        self._report(index, HeartbeatNotReady("it loads"), seconds)

    def _report(self, index: float, heartbeat: ReportedLoad | HeartbeatNotReady, seconds: float) -> None:
        if (container := self._pick_container(index)) is not None:
            self._engine.reports[container.id] = heartbeat
            self._schedule_recovery(seconds, lambda: self._engine.reports.pop(container.id, None))

    async def _do_engine_away(self, seconds: float) -> None:
        self._engine.is_unreachable = True
        self._schedule_recovery(seconds, self._engine.reconnect)

    async def _do_starts_fail(self, seconds: float) -> None:
        self._engine.refuse = lambda identity: "no memory left"
        self._schedule_recovery(seconds, self._engine.start_normally)

    async def _do_dies_at_once(self, seconds: float) -> None:
        self._engine.dies_at_once = lambda identity: True
        self._schedule_recovery(seconds, self._engine.start_normally)

    async def _do_lose_record(self) -> None:
        """Erase the saved desired state, so that the next load balancer process starts without it."""
        self._engine.saved_state = ""

    async def _do_no_files(self, seconds: float) -> None:
        self._engine.no_files = True
        self._schedule_recovery(seconds, lambda: setattr(self._engine, "no_files", False))

    async def _do_recover(self) -> None:
        self._clear_faults()

    def _schedule_recovery(self, seconds: float, end: Any) -> None:
        self._recovery_timers.append(asyncio.get_running_loop().call_later(seconds, end))

    def _clear_faults(self) -> None:
        for handle in self._recovery_timers:
            handle.cancel()
        self._recovery_timers.clear()
        engine = self._engine
        engine.hung.clear()
        engine.reports.clear()
        engine.failing.clear()
        engine.never_ready = lambda container: False
        engine.no_files = False
        engine.start_normally()
        engine.reconnect()


def _is_loop_running() -> bool:
    return asyncio._get_running_loop() is not None
