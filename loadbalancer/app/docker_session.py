"""Supplies the Docker backend to `container_session`."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.app.container_session import is_in_container, run_with_failover
from loadbalancer.app.hot_restart.control_switch import ControlSession
from loadbalancer.app.hot_restart.messages import Released
from loadbalancer.backends.docker.backend import DockerBackend
from loadbalancer.backends.docker.client import Fence
from loadbalancer.backends.docker.state.leader_lock import LeaderLock, LockHolder
from loadbalancer.backends.docker.state.store import open_volume_storage
from loadbalancer.backends.docker.state.volume_leader_lock import open_volume_lock, resolve_fleet_name
from loadbalancer.config.services import ServiceSettings
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.standby.failover import FailoverManager
from loadbalancer.platform.standby.peer_server import PeerServer


@asynccontextmanager
async def run_on_docker(
    context: BalancerProcessContext, released: Released, predecessor_demand: Callable[[str], RequestDemand]
) -> AsyncIterator[ControlSession]:
    """Run as the leader or as a standby of a fleet on one Docker Engine."""
    if is_in_container():
        await _resolve_fleet_name(context)

    async with run_with_failover(_DockerRuntime(context), context, released, predecessor_demand) as session:
        yield session


async def _resolve_fleet_name(context: BalancerProcessContext) -> None:
    """Apply the fleet name that follows from this load balancer's own container."""
    fleet = await resolve_fleet_name(context.settings.fleet)
    context.settings = context.settings.model_copy(update={"fleet": fleet})
    services = [registered.service for registered in context.registry.services.values()]
    context.registry.set_services([service.with_global_settings(context.settings) for service in services])


class _DockerRuntime:
    """Implements `ContainerRuntime`."""

    def __init__(self, context: BalancerProcessContext) -> None:
        self._context = context

    async def open_lock(self, *, port: int, key: str, encryption_key: str) -> tuple[LeaderLock, LockHolder]:
        fleet = self._context.settings.fleet
        return await open_volume_lock(
            fleet, in_container=is_in_container(), port=port, key=key, encryption_key=encryption_key
        )

    def connect_peers(
        self, server: PeerServer, identity: LockHolder, failover: FailoverManager
    ) -> AbstractAsyncContextManager[None]:
        return nullcontext()  # All load balancers use the same engine.

    def create_backend_factory(self, fence: Fence) -> Callable[[ServiceSettings], Backend]:
        def make_backend(service: ServiceSettings) -> Backend:
            return DockerBackend(
                fleet=service.settings.fleet,
                service="" if service.name == DEFAULT_SERVICE else service.name,
                in_container=is_in_container(),
                fence=fence,
                shut_down=self._context.shutdown.fail,
            )

        return make_backend

    def open_storage(self, name: str, fence: Fence) -> AbstractAsyncContextManager[StateStorage]:
        return open_volume_storage(name, fence)
