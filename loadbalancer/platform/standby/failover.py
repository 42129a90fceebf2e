"""Runs the leader election and switches this load balancer between the leader and standby roles.

There are three background tasks. The election polls the leader lock, acquires it when `LeaderElection` says
so, and starts or ends this load balancer's term as leader. The leader connection receives updates while this
load balancer is a standby, and probes the network if they stop. Fallback discovery finds the replicas through
the Docker Engine while the leader is unreachable.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from typing import NoReturn, Protocol

import structlog
from hypercorn.typing import ASGIFramework, ASGIReceiveCallable, ASGISendCallable, Scope

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.client import Fence, engine_call
from loadbalancer.backends.docker.state.leader_lock import LeaderLock, LockHolder
from loadbalancer.errors import BackendError, EngineUnavailableError, NotLeaderError
from loadbalancer.platform.standby.admin_proxy import AdminProxy
from loadbalancer.platform.standby.election import ElectionRole, LeaderElection
from loadbalancer.platform.standby.fallback_discovery import FallbackDiscovery
from loadbalancer.platform.standby.leader_client import LeaderClient
from loadbalancer.platform.standby.leader_server import LeaderServer
from loadbalancer.platform.standby.local_admin import LOCAL_ADMIN_PATHS
from loadbalancer.proxy.services.registry import RegisteredService, ServiceRegistry
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.util.tasks import BackgroundTasks, SupervisedTask, run_with_helpers
from loadbalancer.util.waiting import WakeupEvent, wait_for_first, wait_shielded

ELECTION_STEP_SECONDS = 0.25
"""Maximum interval between calls to `LeaderElection.step`."""

LOCK_POLL_SECONDS = 1.0
"""Interval between reads of the leader lock."""

LOCK_READ_TIMEOUT_SECONDS = 5.0
"""Timeout for reading the leader lock from the engine."""

HANDOFF_TIMEOUT_SECONDS = 5.0
"""How long a leader that is shutting down waits for a standby to take over."""

STANDBY_RECONNECT_SECONDS = 2.0
"""How long the standbys may take to connect to a new leader. Until then, it cannot tell that it has none."""

DISCOVERY_DELAY_SECONDS, DISCOVERY_INTERVAL_SECONDS = 2.0, 0.5
"""How long the leader must be unreachable before a standby lists the replicas through the Docker Engine, and
how often it then does so.
"""

FIRST_SYNC_TIMEOUT_SECONDS = 3.0
"""How long a new standby waits for the list of replicas before it accepts connections. This is enough for
the fallback discovery. Meanwhile, clients wait in the listen backlog.
"""

log = structlog.get_logger(__name__)


class LeaderTerm(Protocol):
    """The components that run only while this load balancer is the leader, such as the admin application. A
    new set is created each time it becomes the leader.
    """

    @property
    def admin(self) -> ASGIFramework:
        """The admin application."""

    @property
    def publishers(self) -> Mapping[str, SnapshotPublisher]:
        """The objects that publish each service's replicas in rotation to the proxy, by service name."""

    async def start(self, serving: Collection[str]) -> None:
        """Adopt the running replicas, or start new ones. `serving` has the addresses of the replicas that
        currently receive requests.
        """

    async def close(self, *, lost_leadership: bool = False) -> None:
        """End the term and stop the replicas. If `lost_leadership` is true, leave them running for the new
        leader.
        """

    def prepare_stop(self) -> None:
        """Close streaming admin responses and lift any pause, because they would otherwise block the
        shutdown.
        """

    async def stop_background(self) -> None:
        """Stop the workers and jobs, while the web replicas keep serving."""


class FailoverManager:
    """Switches this load balancer between the leader and standby roles. It is also the ASGI application for
    admin requests, which it handles locally or forwards to the leader.

    Args:
        fleet: The fleet name.
        new_term: Creates the components that run while this load balancer is the leader. They must call the
            given `Fence` before each change to replicas.
        leader_client: Receives updates from the leader while this load balancer is a standby.
        registry: Tells the proxy which replicas of each service are in rotation.
        local_admin: Handles `LOCAL_ADMIN_PATHS` while this load balancer is a standby.
    """

    def __init__(
        self,
        fleet: str,
        lock: LeaderLock,
        election: LeaderElection,
        new_term: Callable[[Fence], LeaderTerm],
        leader_client: LeaderClient,
        registry: ServiceRegistry,
        local_admin: ASGIFramework,
    ) -> None:
        self._fleet = fleet
        self._lock = lock
        self._election = election
        self._new_term = new_term
        self._leader_client = leader_client
        self._registry = registry
        self._local_admin = local_admin
        self._clock = asyncio.get_running_loop().time

        self._term: LeaderTerm | None = None
        """The components that run while this load balancer is the leader, or None while it is a standby. They
        may still be starting.
        """
        self._admin: ASGIFramework | None = None
        """The leader's admin application, or None until this load balancer has finished starting as leader.
        """
        self._handoff_interrupt = WakeupEvent()
        """Ends the wait in `_close_after_handoff`, so that the components from this load balancer's earlier
        terms as leader close immediately.
        """
        self._admin_proxy = AdminProxy(self, lambda: self._lock_problem or election.network_problem)

        self._poll_mutex = asyncio.Lock()
        self._polled_at = -LOCK_POLL_SECONDS
        self._poll_failed_at = -LOCK_POLL_SECONDS
        """The event loop time at which reading the leader lock last failed because the Docker Engine was
        unavailable.
        """
        self._lock_problem = ""
        """Why the election cannot use the leader lock, or an empty string if it can."""
        self._standbys_expected_until = -math.inf

        self._changed = asyncio.Event()
        """Set to trigger an election step immediately."""
        self._takeover_tasks = BackgroundTasks(BackendError)
        """The tasks that take over leadership. They finish even if their caller is cancelled, so that the
        replicas are never left unmanaged.
        """
        self._teardown_tasks = BackgroundTasks()
        self._tasks = [
            SupervisedTask(self._run_election, "election"),
            SupervisedTask(self._follow_leader, "leader connection"),
            SupervisedTask(self._run_discovery, "fallback discovery"),
        ]

        self.takeover: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves when this load balancer's role changes, the leader lock changes hands, or a leader term
        starts. A new future then replaces it.
        """

    # Current leader

    @property
    def admin(self) -> ASGIFramework | None:
        """The admin application if this load balancer is the leader, otherwise None."""
        return self._admin if self._election.role is ElectionRole.ACTIVE else None

    @property
    def remote_leader(self) -> LockHolder | None:
        """The load balancer that holds the leader lock, or None if the lock is free or held by this load
        balancer.
        """
        return self._election.holder if self._election.role is ElectionRole.STANDBY else None

    async def __call__(self, scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        """Handle an admin request locally, or forward it to the leader."""
        if (admin := self.admin) is not None:
            await admin(scope, receive, send)
        elif scope["type"] != "http" or scope["path"] in LOCAL_ADMIN_PATHS:
            await self._local_admin(scope, receive, send)
        else:
            await self._admin_proxy.forward(scope, receive, send)

    # Startup and shutdown

    async def open(
        self,
        *,
        allow_standby: bool,
        serving: Collection[str] = (),
        is_gone: Callable[[LockHolder], bool] = lambda holder: False,
    ) -> None:
        """Become the leader, or a standby if there already is a leader.

        Args:
            serving: Addresses of replicas that are known to be up, in addition to those in rotation here.
            is_gone: Returns whether a leader is known to have exited, although the engine cannot tell.

        Raises:
            BackendError: There is a leader and `allow_standby` is false, or no replica can be started.
        """
        while self._election.role is not ElectionRole.ACTIVE:
            await self._poll_lock()
            leader = self.remote_leader
            if leader is not None and not is_gone(leader) and await self._lock.is_alive(leader):
                if not allow_standby:
                    raise BackendError(
                        f"another load balancer runs the fleet '{self._fleet}' ({leader}): pass --standby "
                        "to run as a standby, or --fleet to use a "
                        "separate fleet; if the other load balancer is permanently gone, "
                        f"{self._lock.reset_command}",
                        code=ErrorCode.FLEET_IN_USE,
                    )
                log.info("standing by", code=LogCode.STANDBY_STARTED, active=str(leader))
                break

            if leader is not None:
                self._election.record_exit(leader)
            await self._step_election()
        else:
            await self._become_leader(serving)
            if not allow_standby:  # A load balancer that starts alone should stop without a delay.
                self._standbys_expected_until = -math.inf

        for task in self._tasks:
            task.start()
        if self._election.role is ElectionRole.STANDBY:
            await wait_for_first(
                work=self._leader_client.knows_replicas.wait(), timeout=FIRST_SYNC_TIMEOUT_SECONDS
            )

    async def begin_shutdown(self, leader_server: LeaderServer) -> None:
        """Stop the workers and jobs, unless a standby is going to take them over. From now on, this load
        balancer does not try to become the leader.
        """
        self._election.is_candidate = False
        if (term := self._term) is not None:
            term.prepare_stop()
            await self._wait_for_standbys(leader_server)
            if self.admin is not None and not leader_server.has_candidate:
                await term.stop_background()

    async def close(self, leader_server: LeaderServer) -> None:
        """Shut down and release the leader lock. If this load balancer holds the lock and no standby takes
        over, stop the replicas first.

        Raises:
            BackendError: The replicas could not be stopped.
        """
        for task in self._tasks:
            await task.stop()
        await self._takeover_tasks.join()
        await self._admin_proxy.close()
        await self._close_previous_terms()
        try:
            if self._election.role is not ElectionRole.STANDBY:
                await self._resign(leader_server)
            self._leader_client.retire_upstreams()
            await self._lock.release()
        finally:
            await self._lock.close()

    async def _resign(self, leader_server: LeaderServer) -> None:
        """Hand the fleet over to a standby, or stop the replicas if none takes over."""
        if self._election.role is ElectionRole.CHOSEN:
            while self._election.role is ElectionRole.CHOSEN:
                await asyncio.sleep(ELECTION_STEP_SECONDS)
                await self._step_election()
            if self._election.role is ElectionRole.ACTIVE:
                await self._become_leader()

        await self._wait_for_standbys(leader_server)
        leader_server.is_resigning = True
        deadline = self._clock() + HANDOFF_TIMEOUT_SECONDS
        while (
            leader_server.has_candidate
            and self._election.role is not ElectionRole.STANDBY
            and self._clock() < deadline
        ):
            await asyncio.sleep(ELECTION_STEP_SECONDS)
            await self._poll_lock()

        if self._term is None:
            return
        try:
            await self._term.close(lost_leadership=self._election.role is ElectionRole.STANDBY)
        except BackendError as error:
            is_fenced = isinstance(error, NotLeaderError) or error.code is ErrorCode.REPLICA_STOP_FAILED
            if not is_fenced or self.remote_leader is None:
                raise
            # A late standby has taken over, and manages the replicas that were not stopped yet.
            self._log_lost_leadership()

    async def _wait_for_standbys(self, leader_server: LeaderServer) -> None:
        """Let the standbys connect to a term that has just begun, because they still use its replicas."""
        if (remaining := self._standbys_expected_until - self._clock()) > 0:
            await wait_for_first(work=leader_server.wait_for_candidate(), timeout=remaining)

    def _log_lost_leadership(self) -> None:
        log.warning("deposed", code=LogCode.LEADERSHIP_LOST, successor=str(self._election.holder))

    # Election

    async def _run_election(self) -> None:
        while True:
            try:
                if self._clock() - self._polled_at >= LOCK_POLL_SECONDS or self._changed.is_set():
                    self._changed.clear()
                    await self._poll_lock()
                await self._step_election()
                await self._apply_role()
            except BackendError as error:
                self._lock_problem = str(await self._lock.explain_error(error))
                log.warning(
                    "leader lock unavailable", code=LogCode.LEASE_UNAVAILABLE, reason=self._lock_problem
                )
                await asyncio.sleep(LOCK_POLL_SECONDS)
            await wait_for_first(work=self._changed.wait(), timeout=ELECTION_STEP_SECONDS)

    async def _poll_lock(self) -> None:
        """Read who holds the leader lock, and pass the result to `LeaderElection`.

        Raises:
            BackendError: The lock could not be read.
        """
        called_at = self._clock()
        async with self._poll_mutex:
            if self._poll_failed_at > called_at:
                # Fail fast: another read would take just as long, and every replica may be queued here.
                raise EngineUnavailableError(
                    "cannot read the leader lock: the Docker Engine is not responding"
                )

            before = self._election.role, self._election.holder
            sent_at = self._polled_at = self._clock()
            try:
                async with engine_call("read the leader lock", LOCK_READ_TIMEOUT_SECONDS):
                    holder = await self._lock.get_holder()
            except EngineUnavailableError:
                self._poll_failed_at = self._clock()
                raise

            self._lock_problem = ""
            self._election.record_holder(sent_at, self._clock(), holder)
            self._notify_if_changed(before)

    async def _step_election(self) -> None:
        """Call `LeaderElection.step`, and try to acquire the leader lock if it returns `AcquireLock`."""
        async with self._poll_mutex:
            before = self._election.role, self._election.holder
            action = self._election.step(self._clock())
            if action is not None:
                await wait_shielded(
                    self._takeover_tasks.start(
                        self._acquire_lock(action.previous_holder), "leader lock acquisition"
                    )
                )
            self._notify_if_changed(before)

    async def _acquire_lock(self, previous_holder: LockHolder | None) -> None:
        sent_at = self._clock()
        won = await self._lock.try_acquire(previous_holder)
        self._election.record_acquisition(sent_at, self._clock(), won=won)
        if won and previous_holder is not None:
            log.warning("taking over", code=LogCode.TAKEOVER_STARTED, former=str(previous_holder))
        self._changed.set()

    def _notify_if_changed(self, before: tuple[ElectionRole, LockHolder | None]) -> None:
        if before != (self._election.role, self._election.holder):
            self._notify_takeover()

    def _notify_takeover(self) -> None:
        takeover, self.takeover = self.takeover, asyncio.get_running_loop().create_future()
        takeover.set_result(None)

    async def _apply_role(self) -> None:
        """Start the leader's components if this load balancer has become the leader, or close them if it has
        lost leadership.
        """
        role = self._election.role
        if role is ElectionRole.ACTIVE and self._term is None:
            await self._become_leader()
        elif role is not ElectionRole.ACTIVE and self._term is not None:
            self._log_lost_leadership()
            term, self._term, self._admin = self._term, None, None
            term.prepare_stop()
            self._teardown_tasks.start(
                self._close_after_handoff(term, self._handoff_interrupt.future), "leader term shutdown"
            )

    async def _close_after_handoff(self, term: LeaderTerm, interrupted: "asyncio.Future[None]") -> None:
        """After losing leadership, close the leader's components once the new leader's replicas are known.
        Until then, requests go to the replicas that were last in rotation.

        Args:
            term: The components to close. `_check_fence` already prevents them from changing replicas.
            interrupted: Resolves when they must close without further waiting.
        """
        await wait_for_first(interrupted, work=self._registry.wait_released(term.publishers))
        await term.close(lost_leadership=True)

    async def _close_previous_terms(self) -> None:
        self._handoff_interrupt.interrupt()
        await self._teardown_tasks.join()

    async def _become_leader(self, serving: Collection[str] = ()) -> None:
        """Start managing the replicas as the leader. This runs to completion even if the caller is cancelled.

        Raises:
            BackendError: The replicas can be neither adopted nor started.
        """
        await wait_shielded(self._takeover_tasks.start(self._start_term(serving), "leader term startup"))

    async def _start_term(self, known: Collection[str]) -> None:
        serving = {*known, *self._registry.list_upstream_addresses()}
        await self._close_previous_terms()
        term: LeaderTerm | None = None

        async def fence() -> None:
            await self._check_fence(term)

        term = self._term = self._new_term(fence)
        try:
            await term.start(serving)
        except BaseException:
            # The term must stay current until it is closed, so that its cleanup passes the fence.
            await asyncio.wait(
                {self._teardown_tasks.start(term.close(lost_leadership=True), "leader term shutdown")}
            )
            self._term = None
            raise
        self._admin = term.admin
        self._standbys_expected_until = self._clock() + STANDBY_RECONNECT_SECONDS
        self._registry.switch_publishers(term.publishers)
        self._leader_client.retire_upstreams()
        self._notify_takeover()
        log.info("active", code=LogCode.LEADERSHIP_ACQUIRED, fleet=self._fleet)

    async def _check_fence(self, term: LeaderTerm | None) -> None:
        """Check that `term` may change replicas now, and renew the leader lease if it has expired. This
        implements `Fence`.

        Raises:
            NotLeaderError: The term has ended, or this load balancer is no longer the leader.
            EngineUnavailableError: The lease could not be renewed in time.
        """
        # This error is shown as the reason why a replica is down, where the lock would only confuse. The
        # election logs the details.
        unavailable = EngineUnavailableError("the Docker Engine is unreachable, or responds too slowly")
        if self._lock.spans_nodes and self._lock_problem:
            unavailable = EngineUnavailableError(self._lock_problem)

        for _ in range(3):
            if term is not self._term or self._election.role is not ElectionRole.ACTIVE:
                raise NotLeaderError("another load balancer has taken over the fleet")
            if self._election.has_lease(self._clock()):
                return
            try:
                await self._poll_lock()
            except EngineUnavailableError as error:
                raise unavailable from error
        raise unavailable

    # Standby role

    async def _follow_leader(self) -> None:
        while True:
            takeover, holder = self.takeover, self.remote_leader
            if holder is None:
                await wait_for_first(takeover)
            else:
                await wait_for_first(takeover, work=self._follow(holder))

    async def _follow(self, holder: LockHolder) -> None:
        await run_with_helpers(self._stay_connected(holder), self._probe_while_silent(holder))

    async def _stay_connected(self, holder: LockHolder) -> NoReturn:
        """Connect to the leader again whenever the connection ends, and check whether it has exited."""
        has_logged = False
        while True:
            reason = await self._leader_client.follow(holder)
            if not has_logged:
                has_logged = True
                log.warning(
                    "cannot sync with the active load balancer",
                    code=LogCode.LEADER_SYNC_FAILED,
                    active=str(holder),
                    reason=reason,
                )

            try:
                if not await self._lock.is_alive(holder):
                    self._election.record_exit(holder)
            except BackendError as error:
                log.debug(
                    "cannot check whether the active load balancer is running",
                    code=LogCode.LEADER_STATUS_UNKNOWN,
                    reason=str(error),
                )

            self._changed.set()
            await asyncio.sleep(ELECTION_STEP_SECONDS)

    async def _probe_while_silent(self, holder: LockHolder) -> NoReturn:
        """Collect the evidence that the election asks for, and log each failure of the network."""
        while True:
            await asyncio.sleep(ELECTION_STEP_SECONDS)
            if not self._election.wants_probe:
                continue

            probe = await self._lock.probe_leader(holder)
            previous = self._election.network_problem
            self._election.record_probe(holder, probe)
            self._changed.set()

            if self._election.network_problem not in ("", previous):
                log.warning(
                    "cannot reach the active load balancer",
                    code=LogCode.NODE_UNREACHABLE,
                    active=str(holder),
                    reason=probe.problem,
                )

    @property
    def _is_disconnected(self) -> bool:
        """Whether another load balancer is the leader and this one has no connection to it."""
        return self.remote_leader is not None and not self._leader_client.is_connected

    async def _run_discovery(self) -> None:
        discovery, connected_at = FallbackDiscovery(self._lock), self._clock()

        async def discover(registered: RegisteredService) -> None:
            if any(upstream.origin is not None for upstream in registered.switch.snapshot.upstreams):
                return  # The engine does not know external servers, so the leader's last list stays in use.
            try:
                rotation = await discovery.discover(registered)
            except BackendError as error:
                log.debug(
                    "cannot list replicas from the Docker Engine",
                    code=LogCode.REPLICA_LIST_UNAVAILABLE,
                    reason=str(error),
                )
                return
            if self._is_disconnected:
                self._leader_client.publish_fallback(rotation)

        while True:
            await asyncio.sleep(DISCOVERY_INTERVAL_SECONDS)
            if not self._is_disconnected:
                connected_at = self._clock()
            elif self._clock() - connected_at >= DISCOVERY_DELAY_SECONDS:
                await asyncio.gather(*map(discover, self._registry.services.values()))
