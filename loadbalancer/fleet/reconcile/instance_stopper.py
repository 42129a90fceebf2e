"""Drains and stops an instance, and lets its container go once nothing will resume it."""

import asyncio

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replacement import may_resume
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import PoolPhase, ReplicaSet
from loadbalancer.fleet.model.unattended_restart import UnattendedRestart
from loadbalancer.fleet.reconcile.hang_diagnosis import explain_hang, has_crashed_by_itself
from loadbalancer.fleet.reconcile.instance_rules import (
    LOG_TAIL_TIMEOUT_SECONDS,
    InstanceExitedError,
    can_respond,
    get_stop_timeout,
    has_failed_by_silence,
    has_missed_stop_timeout,
    is_running,
    keeps_container,
    must_kill,
)
from loadbalancer.fleet.reconcile.unattended_stop import (
    describe_kill,
    kill_if_cut_short,
    wait_for_long_requests,
)
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.fleet.rules.timing import PoolTiming
from loadbalancer.routing.upstream import Upstream
from loadbalancer.util.backoff import backoff_delays
from loadbalancer.util.tasks import BackgroundTasks
from loadbalancer.util.waiting import wait_for_first

TUNNEL_CLOSE_SECONDS = 1.0
"""Time allowed for ending tunnels and streams in all proxy processes when a replica stops."""

DOCKER_RESTART_SECONDS = 3.0
"""How long to wait before removing a container that was stopped from outside. The stop may be the first half
of a `docker restart`, which fails if the container is removed.
"""

_MAX_AWAITED_STOP_SECONDS = 100.0
"""A freeze waits for a memory restart's stop only if its timeout is at most this long. A longer stop could
outlast the time that the freeze has to wait for an idle pool.
"""

SIGNAL_DELIVERY_SECONDS = 2.0
"""How long a worker that has minutes to finish its job delays a freeze, so that it can handle its signal."""

STOP_ATTEMPTS_BEFORE_REPORT = 3
"""Failed stop attempts after which the problem is reported. Retries continue afterwards."""

log = structlog.get_logger(__name__)


class InstanceStopper:
    """Does the work of the phase `STOPPING`.

    Args:
        forced_shutdown: Resolved when all drains and grace periods must be skipped.
    """

    def __init__(
        self, backend: Backend, replica_set: ReplicaSet, forced_shutdown: asyncio.Future[None]
    ) -> None:
        self._backend = backend
        self._replica_set = replica_set
        self._forced_shutdown = forced_shutdown
        self._clock = asyncio.get_running_loop().time

        self._discards = BackgroundTasks()
        self._suspended: dict[str, tuple[Replica, Instance]] = {}
        """The last instance of each container that was stopped and kept, by container ID."""

    @property
    def _timing(self) -> PoolTiming:
        return self._replica_set.options.timing

    async def terminate(self, replica: Replica, instance: Instance) -> None:
        """Let the instance finish its requests if it can, and then stop and remove it. A failed stop is
        retried until it succeeds.
        """
        if instance.is_lingering:
            await self.linger(replica, instance)

        if instance.upstream is not None and not can_respond(instance):
            instance.upstream.fall_silent()  # Without a network, it cannot even close its connections.
        if isinstance(instance.failure, InstanceExitedError) and replica.is_explained_by(instance):
            await self._report_log_tail(replica, instance)

        was_hung = has_failed_by_silence(instance) and replica.is_explained_by(instance)
        if was_hung and (explanation := await explain_hang(instance)):
            self._explain(replica, instance, explanation)

        if instance.upstream is not None:
            if instance.can_drain:
                await self._drain(instance, instance.upstream, self._timing.drain)
            elif is_running(instance):
                await self._drain(instance, instance.upstream, 0.0)
            else:
                instance.upstream.retire()

        grace = get_stop_timeout(self._replica_set, replica, instance)
        if instance.is_hung and (
            must_kill(self._replica_set, replica, instance) or await instance.is_stopped()
        ):
            grace = 0.0

        if (restart := instance.unattended_stop) is not None:
            await self._stop_unattended(replica, instance, restart, grace)
        else:
            await self._end(replica, instance, grace)

        if was_hung and has_crashed_by_itself(instance):
            await self._report_log_tail(replica, instance)

    async def _stop_unattended(
        self, replica: Replica, instance: Instance, restart: UnattendedRestart, usual: float
    ) -> None:
        """Stop an instance on the terms of its restart, or leave it to the next load balancer."""
        restart.record_signal(self._clock())
        self._replica_set.notify_changed()

        with kill_if_cut_short(
            instance, restart, lambda: get_stop_timeout(self._replica_set, replica, instance)
        ):
            ending = self._end(replica, instance, max(usual, restart.stop_timeout))
            await wait_for_first(restart.handed_over, work=ending)

        if reason := describe_kill(restart):
            self._replica_set.emit_event("killed", replica, reason)

    async def _end(self, replica: Replica, instance: Instance, grace: float) -> None:
        """Give a drained instance `grace` seconds to exit, and then have the backend remove it."""
        if instance.terminating.done():
            # The instance is already shutting down. Many servers abort all requests on a second SIGTERM.
            await wait_for_first(
                instance.exited, self._forced_shutdown, instance.kill_requested, timeout=grace
            )
            if instance.unattended_stop is not None and has_missed_stop_timeout(instance):
                instance.log_stop_timeout(grace)

            grace = 0.0
            is_reused = instance.is_resumable and not replica.is_compose_worker
            if instance.exited.done() and replica.should_run and not is_reused:
                await wait_for_first(
                    instance.phase_changed, self._forced_shutdown, timeout=DOCKER_RESTART_SECONDS
                )

        if instance.id and instance.origin is None:
            await self._stop(replica, instance, grace)

            # Its writes had to wait for as long as it could still run them.
            if instance.upstream is not None and instance.upstream.silent and not instance.may_outlive_stop:
                instance.upstream.confirm_stop()

    async def linger(self, replica: Replica, instance: Instance) -> None:
        """Keep a replaced instance available for the assets of the pages that it has just served."""
        phase = instance.phase
        if replica.should_run:
            await wait_for_first(
                instance.exited,
                instance.terminating,
                instance.phase_changed,
                self._forced_shutdown,
                timeout=max(0.0, instance.lingers_until - self._clock()),
            )
        async with self._replica_set.lock.write():
            if instance.phase is phase:  # An instance that leaves the reserve keeps the rest of its window.
                instance.stop_lingering()
                self._replica_set.publish()
                self._replica_set.notify_changed()

    async def _report_log_tail(self, replica: Replica, instance: Instance) -> None:
        """Wait for an exited instance's last output, add it to the replica's failure reason, and emit an
        `explained` event.
        """
        exit_reason = await instance.wait_for_exit_reason(LOG_TAIL_TIMEOUT_SECONDS)
        if instance.log_tail.done() and instance.log_tail.result():
            self._explain(replica, instance, exit_reason)

    def _explain(self, replica: Replica, instance: Instance, reason: Reason) -> None:
        # The replica may have got a newer reason during the wait for the output.
        if replica.is_explained_by(instance):
            replica.explain_failure(instance, reason)
            self._replica_set.emit_event("explained", replica, reason)

    async def _drain(self, instance: Instance, upstream: Upstream, timeout: float) -> None:
        """Wait up to `timeout` seconds for the upstream's requests to finish. Then end its tunnels, streams
        and idle connections. This must precede the stop signal, or a cut response could look complete.
        """
        idle = asyncio.Event()
        if upstream.is_in_use:
            upstream.on_idle = idle.set
            if timeout:
                await wait_for_first(self._forced_shutdown, work=idle.wait(), timeout=timeout)

        if (restart := instance.unattended_stop) is not None and not restart.causes_downtime:
            await wait_for_long_requests(instance, restart, self._timing, self._forced_shutdown)

        if upstream.is_in_use:
            # A proxy process tracks its own streams, so each lease may stand for some.
            may_have_streams = bool(upstream.on_drain_end or upstream.leases)
            upstream.expire()
            if may_have_streams:
                await wait_for_first(self._forced_shutdown, work=idle.wait(), timeout=TUNNEL_CLOSE_SECONDS)
        upstream.retire()

    async def _stop(self, replica: Replica, instance: Instance, grace: float) -> None:
        delays, attempts = backoff_delays(self._timing.backoff, self._timing.backoff_max), 0
        is_long = instance.unattended_stop is not None and grace > _MAX_AWAITED_STOP_SECONDS
        while True:
            phase_changed = instance.phase_changed
            is_kept = keeps_container(self._replica_set, replica, instance)
            stop = self._backend.suspend if is_kept else self._backend.stop

            try:
                interruptions = self._forced_shutdown, instance.kill_requested
                gate = self._replica_set.freeze_gate
                async with gate.admit_change(SIGNAL_DELIVERY_SECONDS if is_long else None):
                    if not await wait_for_first(*interruptions, work=stop(instance, grace)):
                        await stop(instance, 0)
                if is_kept:
                    self._suspended[instance.id] = replica, instance
                return
            except BackendError as error:
                attempts += 1
                log.warning(
                    "cannot stop replica",
                    code=LogCode.REPLICA_STOP_FAILED,
                    replica=replica.hostname,
                    reason=str(error),
                )
                if attempts >= STOP_ATTEMPTS_BEFORE_REPORT and not instance.problem:
                    instance.report_problem(str(error))
                    self._replica_set.notify_changed()

            await wait_for_first(phase_changed, timeout=next(delays))
            if phase_changed.done():  # The stop was requested again.
                attempts = 0

    # Containers that were stopped and kept

    def discard(self, replica: Replica) -> None:
        """Let go of the suspended container of a replica that has left the pool. A shutdown keeps it."""
        if not self._is_closing:
            self._discards.start(self._backend.discard(replica.identity), f"discard {replica.hostname}")

    def discard_unneeded(self) -> None:
        """Let go of the suspended containers that nothing will resume, as after the end of a deployment."""
        if self._is_closing:
            return

        for replica, instance in list(self._suspended.values()):
            if not may_resume(replica, instance, self._replica_set.rollback_version):
                del self._suspended[instance.id]
                self._discards.start(self._backend.discard_instance(instance), f"discard {replica.hostname}")

    @property
    def _is_closing(self) -> bool:
        return self._replica_set.phase is PoolPhase.CLOSING

    async def wait_for_discards(self) -> None:
        await self._discards.join()
