"""Supplies the Swarm backend to `container_session`."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, closing
from functools import partial

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.app.container_session import is_in_container, run_with_failover
from loadbalancer.app.hot_restart.control_switch import ControlSession
from loadbalancer.app.hot_restart.messages import Released
from loadbalancer.backends.docker.client import Fence
from loadbalancer.backends.docker.state.leader_lock import LeaderLock, LockHolder
from loadbalancer.backends.swarm.backend import SwarmBackend
from loadbalancer.backends.swarm.config_leader_lock import open_config_lock
from loadbalancer.backends.swarm.peer_engines import PeerEngines
from loadbalancer.backends.swarm.poller import SwarmPoller
from loadbalancer.backends.swarm.scheduler import SwarmScheduler
from loadbalancer.backends.swarm.state_storage import open_config_storage
from loadbalancer.config.services import ServiceSettings
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.standby.engine_tunnel import TunnelServer, offer_engine_to_leaders
from loadbalancer.platform.standby.failover import FailoverManager
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.util.tasks import run_supervised


def run_on_swarm(
    context: BalancerProcessContext, released: Released, predecessor_demand: Callable[[str], RequestDemand]
) -> AbstractAsyncContextManager[ControlSession]:
    """Run as the leader or as a standby of a fleet in a Swarm."""
    return run_with_failover(_SwarmRuntime(context.settings.fleet), context, released, predecessor_demand)


class _SwarmRuntime:
    """Implements `ContainerRuntime`."""

    def __init__(self, fleet: str) -> None:
        self._fleet = fleet
        self._engines = PeerEngines()

    async def open_lock(self, *, port: int, key: str, encryption_key: str) -> tuple[LeaderLock, LockHolder]:
        return await open_config_lock(
            self._fleet, in_container=is_in_container(), port=port, key=key, encryption_key=encryption_key
        )

    @asynccontextmanager
    async def connect_peers(
        self, server: PeerServer, identity: LockHolder, failover: FailoverManager
    ) -> AsyncIterator[None]:
        """Use the engines of the standbys as the leader, and offer this node's engine as a standby."""
        with closing(TunnelServer(identity, self._engines)) as tunnel_server:
            tunnel_server.register(server)
            async with run_supervised(partial(offer_engine_to_leaders, failover), "engine offer"):
                yield

    def create_backend_factory(self, fence: Fence) -> Callable[[ServiceSettings], Backend]:
        poller = SwarmPoller()
        scheduler = SwarmScheduler()

        def make_backend(service: ServiceSettings) -> Backend:
            return SwarmBackend(
                fleet=service.settings.fleet,
                service="" if service.name == DEFAULT_SERVICE else service.name,
                in_container=is_in_container(),
                grace=service.settings.effective_stop_timeout,
                fence=fence,
                poller=poller,
                scheduler=scheduler,
                peers=self._engines,
            )

        return make_backend

    def open_storage(self, name: str, fence: Fence) -> AbstractAsyncContextManager[StateStorage]:
        return open_config_storage(name, fence, in_container=is_in_container())
