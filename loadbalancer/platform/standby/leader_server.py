"""The leader's end of the connections over which standbys follow the replicas in rotation."""

import asyncio
from collections import Counter
from collections.abc import Callable
from weakref import WeakValueDictionary

import structlog
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, WebsocketScope

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.platform.standby.earlier_standbys import EarlierStandbys, is_earlier_release
from loadbalancer.platform.standby.messages import (
    FOLLOW_PATH,
    KEEP_ALIVE_SECONDS,
    STANDBY_MESSAGE_ADAPTER,
    STANDBY_TIMEOUT_SECONDS,
    LeaderUpdate,
    StandbyStatus,
    shift_times,
)
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.tasks import run_with_helpers
from loadbalancer.workers.messages import (
    SYNC_INTERVAL_SECONDS,
    LeaseEnded,
    ProxyProcessReport,
    ServiceMessage,
)
from loadbalancer.workers.upstream_leases import UpstreamLeaseManager

log = structlog.get_logger(__name__)


class LeaderServer:
    """Sends updates to the standbys, and keeps track of their requests and their willingness to take over.

    Args:
        is_leader: Returns whether this load balancer is the leader and has started its control plane.
        on_config_json: Called with a standby's configuration as JSON (see `StandbyStatus`).
        peer_label: What the log calls a standby. The old process of a hot restart also connects as one.
        earlier_standbys: Serves the standbys of an earlier release. Without it, they follow like any other.
        is_upgrade_reverted: Returns `BalancerProcessContext.is_upgrade_reverted`.
    """

    def __init__(
        self,
        registry: ServiceRegistry,
        is_leader: Callable[[], bool],
        on_config_json: Callable[[str], None] = lambda _: None,
        *,
        peer_label: str = "standby",
        earlier_standbys: EarlierStandbys | None = None,
        is_upgrade_reverted: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_upgrade_reverted = is_upgrade_reverted
        self._earlier_standbys = earlier_standbys
        self._peer_label = peer_label
        self._is_leader = is_leader
        self._registry = registry

        self._metrics: WeakValueDictionary[str, ServiceMetrics] = WeakValueDictionary()
        """The request counts, including those in flight, that the standbys report, by service name. They are
        kept apart from the leader's metrics, because each standby exports its own. An entry lasts as long as
        the leases that count in it.
        """
        self._response_counts: Counter[str] = Counter()
        self._candidates: set[UpstreamLeaseManager] = set()
        self._status_received = asyncio.Event()

        self._change_count = 0
        """How often the set of services has changed since startup. While this is 0, no services are sent to
        standbys, which use their own configuration.
        """
        registry.on_change.append(self._count_change)

        self._on_config_json = on_config_json
        self.is_resigning = False
        """Whether this load balancer is asking a standby to take over."""

    def _count_change(self) -> None:
        self._change_count += 1
        for name in self._response_counts.keys() - self._registry.services.keys():
            del self._response_counts[name]

    def _get_metrics(self, service: str) -> ServiceMetrics:
        return self._metrics.setdefault(service, ServiceMetrics())

    @property
    def has_candidate(self) -> bool:
        """Whether any standby is willing to take over."""
        return bool(self._candidates)

    async def wait_for_candidate(self) -> None:
        while not self.has_candidate:
            self._status_received.clear()
            await self._status_received.wait()

    def get_demand(self, service: str) -> RequestDemand:
        """Return the number of in-flight requests and the total number of responses that the standbys have
        reported for a service.
        """
        metrics = self._metrics.get(service)
        return RequestDemand(metrics.in_flight if metrics else 0, self._response_counts[service])

    def register(self, server: PeerServer) -> None:
        server.add_endpoint(FOLLOW_PATH, self._serve_standby, self._is_leader)

    async def _serve_standby(
        self, scope: WebsocketScope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        """Send one standby each change to the replicas in rotation, and apply its reports, until it
        disconnects.
        """
        address = scope["client"][0] if scope["client"] else "unknown"
        if self._earlier_standbys is not None and is_earlier_release(scope):
            await self._earlier_standbys.serve(address, receive, send)
            return

        lease_manager = UpstreamLeaseManager(self._registry, self._get_metrics)
        log.info(f"{self._peer_label} connected", code=LogCode.STANDBY_CONNECTED, address=address)

        try:
            await run_with_helpers(
                self._receive_messages(lease_manager, receive), self._send_updates(lease_manager, send)
            )
        except (TimeoutError, ValueError, KeyError) as error:
            log.warning(
                f"{self._peer_label} lost",
                code=LogCode.STANDBY_LOST,
                reason=str(error) or f"the {self._peer_label} stopped sending messages",
            )
        finally:
            self._candidates.discard(lease_manager)
            lease_manager.release_all()

        log.info(f"{self._peer_label} disconnected", code=LogCode.STANDBY_DISCONNECTED, address=address)

    async def _receive_messages(
        self, lease_manager: UpstreamLeaseManager, receive: ASGIReceiveCallable
    ) -> None:
        while True:
            async with asyncio.timeout(STANDBY_TIMEOUT_SECONDS):
                event = await receive()
            if event["type"] != "websocket.receive":
                return

            message = STANDBY_MESSAGE_ADAPTER.validate_json(event["text"] or event["bytes"] or b"")
            if isinstance(message, ProxyProcessReport):
                lease_manager.apply_report(message)
                self._response_counts[message.service] += sum(
                    member.successes + member.failures for member in message.members
                )
            elif isinstance(message, LeaseEnded):
                lease_manager.release(message)
            elif isinstance(message, StandbyStatus):
                if message.willing:
                    self._candidates.add(lease_manager)
                else:
                    self._candidates.discard(lease_manager)

                self._status_received.set()
                if message.given:
                    self._on_config_json(message.given)

    async def _send_updates(self, lease_manager: UpstreamLeaseManager, send: ASGISendCallable) -> None:
        clock = asyncio.get_running_loop().time
        sent_at, leaving, changes = -KEEP_ALIVE_SECONDS, False, 0

        while self._is_leader():
            rotations = [
                shift_times(rotation, -clock()) for rotation in lease_manager.get_changed_rotations()
            ]
            if changes != self._change_count:
                changes = self._change_count
                current = [registered.service for registered in self._registry.services.values()]
                services = [ServiceMessage.from_service(service, include_secrets=True) for service in current]
                updates = [LeaderUpdate(services=services, rotations=rotations, leaving=self.is_resigning)]
            else:
                updates = [LeaderUpdate(rotation=each, leaving=self.is_resigning) for each in rotations]

            if not updates and (leaving != self.is_resigning or clock() - sent_at >= KEEP_ALIVE_SECONDS):
                updates = [LeaderUpdate(leaving=self.is_resigning)]

            for update in updates:
                sent_at, leaving = clock(), self.is_resigning
                update.is_upgrade_reverted = self._is_upgrade_reverted()
                await send({"type": "websocket.send", "bytes": None, "text": update.model_dump_json()})
            await self._registry.next_snapshot(SYNC_INTERVAL_SECONDS)

        await send({"type": "websocket.close", "code": 1001, "reason": "not active any more"})
