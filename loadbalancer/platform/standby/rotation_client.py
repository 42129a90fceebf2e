"""Follows the leader's replicas in rotation, in a standby or in the old process of a hot restart.

Each connection has a `FollowerGroup`, which publishes the leader's lists of replicas in rotation, and tells
the leader how many requests this process has at each replica. When the connection closes, the last list stays
in use. A replica that then refuses a connection is removed from it, because no leader will report that the
replica is gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.migrations.formats import FORMAT
from loadbalancer.platform.standby.messages import (
    FOLLOW_PATH,
    FORMAT_HEADER,
    KEY_HEADER,
    LeaderUpdate,
    Peer,
    StandbyStatus,
    shift_times,
)
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.telemetry.counters import Counters
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.lazy_imports import aiohttp
from loadbalancer.util.tasks import run_with_helpers
from loadbalancer.workers.messages import (
    MAX_MESSAGE_BYTES,
    SYNC_INTERVAL_SECONDS,
    ControlMessage,
    RotationUpdate,
    SendMessage,
)
from loadbalancer.workers.rotation_follower import FollowerGroup

if TYPE_CHECKING:  # It needs the Docker backend.
    from loadbalancer.platform.standby.static_files import StandbyStaticFiles

CONNECT_TIMEOUT_SECONDS = 1.0
"""Timeout for connecting to the leader."""

CLOSE_TIMEOUT_SECONDS = 0.25
"""How long to wait for the leader to confirm the end of a connection, which an unreachable one never does."""

LeaderSocket: TypeAlias = "aiohttp.ClientWebSocketResponse[bool]"
"""The WebSocket connection to the leader."""

_ReceiveUpdate = Callable[[], Awaitable[LeaderUpdate | None]]

log = structlog.get_logger(__name__)


class _InFlightMetrics:
    """A view of a service's metrics that reports only the in-flight requests to the leader.

    Completed requests are counted only in this process's own metrics.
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


class RotationClient:
    """Applies the leader's updates, and reports the requests of this process.

    Args:
        registry: The services, whose replicas in rotation this client updates.
        settings: Returns the global settings of this load balancer.
        open_static_files: Returns the store of static files for one connection, or None to store none.
    """

    def __init__(
        self,
        registry: ServiceRegistry,
        settings: Callable[[], GlobalOptions],
        open_static_files: Callable[[], StandbyStaticFiles | None] = lambda: None,
    ) -> None:
        self._open_static_files = open_static_files
        self._registry = registry
        self._get_settings = settings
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

    async def run_session(self, socket: LeaderSocket, receive: _ReceiveUpdate) -> None:
        """Send reports on `socket`, and apply the updates from `receive` until it returns None."""
        outbox: asyncio.Queue[ControlMessage] = asyncio.Queue()
        followers = self._create_followers(outbox.put_nowait)
        static_files = self._open_static_files()
        self.is_connected = True
        try:
            await run_with_helpers(
                self._apply_updates(receive, followers, static_files),
                self._send_messages(socket, outbox),
                self._send_reports(followers, outbox),
            )
        finally:
            self.is_connected = False
            followers.detach()
            if static_files is not None:
                await static_files.close()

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

    async def _apply_updates(
        self, receive: _ReceiveUpdate, followers: FollowerGroup, static_files: StandbyStaticFiles | None
    ) -> None:
        while (update := await receive()) is not None:
            if update.services is not None:
                settings = self._get_settings()
                self._registry.set_services(
                    [
                        service.to_service(lambda options: options).with_global_settings(settings)
                        for service in update.services
                    ]
                )
                if static_files is not None:
                    static_files.remove_others(self._registry.services)
            for received in filter(None, (*update.rotations, update.rotation)):
                rotation = received if static_files is None else static_files.localize(received)
                self._publish(followers, shift_times(rotation, self._clock()))
            self._check_replicas_known()

    async def _send_messages(self, socket: LeaderSocket, outbox: asyncio.Queue[ControlMessage]) -> None:
        while True:
            await socket.send_str((await outbox.get()).model_dump_json())

    async def _send_reports(self, followers: FollowerGroup, outbox: asyncio.Queue[ControlMessage]) -> None:
        last_status: StandbyStatus | None = None
        while True:
            status = self._get_status()
            if status != last_status:
                last_status = status
                outbox.put_nowait(status)
            await asyncio.sleep(SYNC_INTERVAL_SECONDS)
            followers.report(self._clock())

    def _get_status(self) -> StandbyStatus:
        return StandbyStatus(willing=False)


async def follow_rotations(leader: Peer, registry: ServiceRegistry, settings: GlobalOptions) -> None:
    """Route requests as another process does, until the connection to it ends."""
    client = RotationClient(registry, lambda: settings)
    try:
        async with connect_to_leader(leader, CONNECT_TIMEOUT_SECONDS) as socket:
            await client.run_session(socket, partial(receive_update, socket))
    except (aiohttp.ClientError, OSError) as error:
        log.warning(
            "cannot sync with the active load balancer",
            code=LogCode.LEADER_SYNC_FAILED,
            active=leader.address,
            reason=str(error) or type(error).__name__,
        )


@asynccontextmanager
async def connect_to_leader(leader: Peer, connect_timeout: float) -> AsyncIterator[LeaderSocket]:
    """Open the WebSocket on which the leader sends its updates.

    Raises:
        aiohttp.ClientError: The leader is unreachable, or has rejected the connection.
        TimeoutError: The leader has not completed the handshake within twice `connect_timeout` seconds.
    """
    url = f"http://{leader.address}{FOLLOW_PATH}"
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=connect_timeout)
    async with aiohttp.ClientSession(timeout=timeout) as session, AsyncExitStack() as stack:
        # This is longer than the connect timeout, to distinguish an unreachable leader from a frozen one.
        async with asyncio.timeout(2 * connect_timeout):
            socket = await stack.enter_async_context(
                session.ws_connect(
                    url,
                    headers={KEY_HEADER: leader.key, FORMAT_HEADER: str(FORMAT)},
                    max_msg_size=MAX_MESSAGE_BYTES,
                    timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_TIMEOUT_SECONDS),
                )
            )
        yield socket


async def receive_update(socket: LeaderSocket, timeout: float | None = None) -> LeaderUpdate | None:
    """Return the leader's next message, or None if the connection has closed. May raise `TimeoutError`."""
    message = await socket.receive(timeout=timeout)
    if message.type is not aiohttp.WSMsgType.TEXT:
        return None
    return LeaderUpdate.model_validate_json(message.data)
