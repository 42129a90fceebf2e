"""The standby's end of the connection to the leader.

Each connection has a `FollowerGroup`, which publishes the leader's lists of replicas in rotation, and tells
the leader how many requests this standby has at each replica. When the connection closes, the last list stays
in use. A replica that then refuses a connection is removed from it, because no leader will report that the
replica is gone.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

import aiohttp

from loadbalancer.artifacts.static_manager import StaticCache
from loadbalancer.backends.docker.leader_lock import LockHolder
from loadbalancer.config.global_options import GlobalOptions
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.standby.election import LeaderElection
from loadbalancer.standby.messages import (
    FOLLOW_PATH,
    KEEP_ALIVE_SECONDS,
    KEY_HEADER,
    LeaderUpdate,
    StandbyStatus,
    shift_pause_deadline,
)
from loadbalancer.standby.static_files import StandbyStaticFiles
from loadbalancer.telemetry.counters import Counters
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.tasks import run_with_helpers
from loadbalancer.workers.messages import (
    MAX_MESSAGE_BYTES,
    SYNC_INTERVAL_SECONDS,
    ControlMessage,
    RotationUpdate,
    SendMessage,
)
from loadbalancer.workers.rotation_follower import FollowerGroup

CONNECT_TIMEOUT_SECONDS = 1.0
"""Timeout for connecting to the leader."""

STALL_PROBE_SECONDS = 0.1
"""The interval of the timer that detects a stall of this process. A smaller delay of the timer is ignored."""

LeaderSocket = aiohttp.ClientWebSocketResponse[bool]
"""The WebSocket connection to the leader."""


class _InFlightMetrics:
    """A view of a service's metrics that reports only the in-flight requests to the leader.

    Completed requests are counted only in this standby's own metrics.
    """

    def __init__(self, metrics: ServiceMetrics) -> None:
        self._metrics = metrics
        self.take_counts = ServiceMetrics().take_counts
        self.counters = Counters()

    @property
    def in_flight(self) -> int:
        return self._metrics.in_flight

    @property
    def waiting(self) -> int:
        """The number of in-flight requests that are waiting for a replica."""
        return self._metrics.waiting


class _Stopwatch:
    """Measures the time during which the event loop is responsive. A load balancer that starts on a busy
    machine stalls for seconds, and must not count those as the leader's silence.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._stalled_seconds = 0.0
        self._seconds: float | None = None
        self._due_at = self._started_at + STALL_PROBE_SECONDS
        self._timer = self._loop.call_later(STALL_PROBE_SECONDS, self._probe)

    def stop(self) -> float:
        """Return the seconds between the start and the first call, without the stalls."""
        if self._seconds is None:
            self._timer.cancel()
            self._record_delay()
            self._seconds = self._loop.time() - self._started_at - self._stalled_seconds
        return self._seconds

    def _probe(self) -> None:
        self._record_delay()
        self._due_at = self._loop.time() + STALL_PROBE_SECONDS
        self._timer = self._loop.call_later(STALL_PROBE_SECONDS, self._probe)

    def _record_delay(self) -> None:
        if (delay := self._loop.time() - self._due_at) > STALL_PROBE_SECONDS:
            self._stalled_seconds += delay


class LeaderClient:
    """The standby's client for the leader. It applies the leader's updates and reports the standby's
    requests, and is reused when the leader changes.

    Args:
        registry: The services, whose replicas in rotation this client updates.
        election: Is told when a message from the leader arrives, and when none does.
        settings: Returns the global settings of this load balancer.
        get_config_json: Returns this load balancer's configuration as JSON, for `StandbyStatus`.
        static_cache: Where static files are stored, or None if they are not.
    """

    def __init__(
        self,
        registry: ServiceRegistry,
        election: LeaderElection,
        settings: Callable[[], GlobalOptions],
        get_config_json: Callable[[], str],
        static_cache: StaticCache | None = None,
    ) -> None:
        self._static_cache = static_cache
        self._registry = registry
        self._election = election
        self._get_settings = settings
        self._get_config_json = get_config_json
        self._clock = asyncio.get_running_loop().time
        self._followers: list[FollowerGroup] = []
        """The `FollowerGroup` objects whose replica lists still route requests, newest last."""
        self._fallback_followers: FollowerGroup | None = None
        """The `FollowerGroup` that publishes the replicas found by fallback discovery."""
        self.is_connected = False
        """Whether the connection to the leader is open."""
        self._known_services: set[str] = set()
        self.knows_replicas = asyncio.Event()
        """Set once the replicas of every service have been published."""

    async def follow(self, holder: LockHolder) -> str:
        """Connect to the leader and apply its updates until the connection closes or fails. Return a
        description of why the connection ended, for the log.
        """
        stopwatch = _Stopwatch()
        is_unanswered = False
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_SECONDS)
        try:
            async with aiohttp.ClientSession(timeout=timeout) as session, AsyncExitStack() as stack:
                # Longer than the connect timeout, to distinguish an unreachable leader from a frozen one.
                async with asyncio.timeout(2 * CONNECT_TIMEOUT_SECONDS):
                    url = f"http://{holder.address}{FOLLOW_PATH}"
                    connecting = session.ws_connect(
                        url, headers={KEY_HEADER: holder.key}, max_msg_size=MAX_MESSAGE_BYTES
                    )
                    socket = await stack.enter_async_context(connecting)
                stopwatch.stop()
                return await self._run_session(holder, socket)
        except aiohttp.WSServerHandshakeError as error:
            return f"the leader responded with status {error.status}, so it is no longer or not yet active"
        except aiohttp.ConnectionTimeoutError:
            reason = f"connecting to {holder.address} timed out"
        except TimeoutError:
            is_unanswered = True
            reason = "the leader accepted the connection but did not respond"
        except (aiohttp.ClientError, OSError) as error:
            reason = str(error) or type(error).__name__
        finally:
            seconds = stopwatch.stop()
        # The kernel has accepted the connection, unless a stall kept the connect timeout from firing.
        if is_unanswered and seconds > CONNECT_TIMEOUT_SECONDS:
            self._election.record_connection()
        self._election.record_silence(min(seconds, 2 * CONNECT_TIMEOUT_SECONDS))
        return reason

    def publish_fallback(self, rotation: RotationUpdate) -> None:
        """Publish the replicas that fallback discovery has found for a service. They stay in rotation until
        the leader sends an update.
        """
        if self._fallback_followers is None or self._followers[-1:] != [self._fallback_followers]:
            self._fallback_followers = self._create_followers(lambda _notice: None)
            self._fallback_followers.detach()
        self._publish(self._fallback_followers, rotation)

    def retire_upstreams(self) -> None:
        """Mark all upstreams that this load balancer used as a standby as out of rotation. Call this once
        other upstreams have replaced them.
        """
        previous, self._followers = self._followers, []
        for followers in previous:
            followers.retire_all()

    def _create_followers(self, send: SendMessage) -> FollowerGroup:
        return FollowerGroup(self._registry, send, lambda registered: _InFlightMetrics(registered.metrics))

    def _publish(self, followers: FollowerGroup, rotation: RotationUpdate) -> None:
        """Route a service's requests to the replicas in `rotation`. Take the service's older upstreams out of
        rotation, whether they came from an earlier connection to a leader or from fallback discovery.
        """
        followers.follow(rotation)
        if followers not in self._followers:
            self._followers = [*self._followers[-1:], followers]
        for previous in self._followers[:-1]:
            previous.retire(rotation.service)
        self._known_services.add(rotation.service)
        self._check_replicas_known()

    def _check_replicas_known(self) -> None:
        services = self._registry.services.items()
        if not self.knows_replicas.is_set() and all(
            name in self._known_services for name, registered in services if registered.service.has_replicas
        ):
            self.knows_replicas.set()

    async def _run_session(self, holder: LockHolder, socket: LeaderSocket) -> str:
        outbox: asyncio.Queue[ControlMessage] = asyncio.Queue()
        followers = self._create_followers(outbox.put_nowait)
        static_files = StandbyStaticFiles(self._static_cache)
        self.is_connected = True
        self._election.record_heartbeat()
        try:
            return await run_with_helpers(
                self._receive_updates(holder, socket, followers, static_files),
                self._send_messages(socket, outbox),
                self._send_reports(followers, outbox),
            )
        finally:
            self.is_connected = False
            followers.detach()
            await static_files.close()

    async def _receive_updates(
        self,
        holder: LockHolder,
        socket: LeaderSocket,
        followers: FollowerGroup,
        static_files: StandbyStaticFiles,
    ) -> str:
        while True:
            try:
                message = await socket.receive(timeout=KEEP_ALIVE_SECONDS)
            except TimeoutError:
                # Count only one step: if this process was frozen, the leader's messages are already waiting.
                self._election.record_silence(KEEP_ALIVE_SECONDS)
                continue
            if message.type is not aiohttp.WSMsgType.TEXT:
                return "the leader closed the connection"
            self._election.record_heartbeat()
            update = LeaderUpdate.model_validate_json(message.data)
            if update.leaving:
                self._election.record_resignation(holder)
            if update.services is not None:
                settings = self._get_settings()
                self._registry.set_services(
                    [
                        service.to_service(lambda options: options).with_global_settings(settings)
                        for service in update.services
                    ]
                )
                static_files.remove_others(self._registry.services)
            if update.rotation is not None:
                rotation = static_files.localize(update.rotation)
                self._publish(followers, shift_pause_deadline(rotation, self._clock()))
            self._check_replicas_known()

    async def _send_messages(self, socket: LeaderSocket, outbox: asyncio.Queue[ControlMessage]) -> None:
        while True:
            await socket.send_str((await outbox.get()).model_dump_json())

    async def _send_reports(self, followers: FollowerGroup, outbox: asyncio.Queue[ControlMessage]) -> None:
        last_status: tuple[bool, str] | None = None
        while True:
            is_candidate, config_json = self._election.is_candidate, self._get_config_json()
            if last_status != (is_candidate, config_json):
                last_status = is_candidate, config_json
                outbox.put_nowait(StandbyStatus(willing=is_candidate, given=config_json))
            await asyncio.sleep(SYNC_INTERVAL_SECONDS)
            followers.report(self._clock())
