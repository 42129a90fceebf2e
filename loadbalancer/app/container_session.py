"""Builds the control plane and the failover of the Docker and Swarm backends."""

import os
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Protocol

import structlog
from pydantic import ValidationError

from loadbalancer.api.defaults import PREDECESSOR_VARIABLE
from loadbalancer.app.admin_token import adopt_token
from loadbalancer.app.control_plane import ControlPlane
from loadbalancer.app.hot_restart.control_switch import ControlSession
from loadbalancer.app.hot_restart.messages import Released
from loadbalancer.app.upgrade_obstacles import find_process_obstacle
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import Fence, connect, engine_call, ignore_not_found
from loadbalancer.backends.docker.images.loader import find_engine_platform
from loadbalancer.backends.docker.state.leader_lock import LeaderLock, LockHolder
from loadbalancer.config.options.global_options import IN_IMAGE_VARIABLE
from loadbalancer.config.services import ServiceSettings
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.fleet.model.backend import Backend
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.migrations.formats import decode_document
from loadbalancer.migrations.service_list import migrate_loaded_config
from loadbalancer.net.listeners import (
    listen_for_peers,
)
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.plan.failure_causes import ConfigFailureCause, log_config_failure
from loadbalancer.platform.standby.earlier_standbys import EarlierStandbys
from loadbalancer.platform.standby.election import ElectionRole, LeaderElection
from loadbalancer.platform.standby.failover import FailoverManager
from loadbalancer.platform.standby.leader_client import LeaderClient
from loadbalancer.platform.standby.leader_server import LeaderServer
from loadbalancer.platform.standby.local_admin import create_local_admin
from loadbalancer.platform.standby.peer_server import PeerServer
from loadbalancer.platform.state.service_list import LoadedConfig
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.util.clock_and_random import new_token

if TYPE_CHECKING:
    from loadbalancer.platform.standby.certificates import CertificateSharing

log = structlog.get_logger(__name__)


class ContainerRuntime(Protocol):
    """The parts in which the Docker and the Swarm backend differ. A server imports only one of them."""

    async def open_lock(self, *, port: int, key: str, encryption_key: str) -> tuple[LeaderLock, LockHolder]:
        """Return the fleet's leader lock, and the entry with which this load balancer would hold it."""

    def connect_peers(
        self, server: PeerServer, identity: LockHolder, failover: FailoverManager
    ) -> AbstractAsyncContextManager[None]:
        """Run what the backend needs between the load balancers of a fleet, during a `with` block."""

    def create_backend_factory(self, fence: Fence) -> Callable[[ServiceSettings], Backend]:
        """Return the `make_backend` of the `ControlPlane` of one leadership term.

        Args:
            fence: Called before each change to the replicas, to verify that this load balancer is still the
                leader.
        """

    def open_storage(self, name: str, fence: Fence) -> AbstractAsyncContextManager[StateStorage]:
        """Open the storage with the given name, for the list of services."""


@asynccontextmanager
async def run_with_failover(
    runtime: ContainerRuntime,
    context: BalancerProcessContext,
    released: Released,
    predecessor_demand: Callable[[str], RequestDemand],
) -> AsyncIterator[ControlSession]:
    """Join the fleet's leader election, and run as the leader or as a standby."""
    with listen_for_peers(in_container=is_in_container()) as listener:
        lock, identity = await runtime.open_lock(
            port=listener.getsockname()[1],
            key=new_token(),
            encryption_key=new_token() if context.certificates.renewer is not None else "",
        )
        member = _FailoverMember(runtime, context, lock, identity, predecessor_demand)
        async with member.run(listener, released) as session:
            yield session


def is_in_container() -> bool:
    """Return whether this load balancer runs in a container on the same Docker Engine as the replicas."""
    return os.environ.get(IN_IMAGE_VARIABLE) == "1"


async def _find_previous_container() -> str:
    """Return an obstacle to the upgrade if `up` may still return to the earlier release's container."""
    if container := os.environ.get(PREDECESSOR_VARIABLE):
        async with connect() as docker, engine_call("look for the previous load balancer"):
            with ignore_not_found():
                await engine_api.inspect_container(docker, container)
                return "`up` has not finished; if it was interrupted, run it again"
    return ""


class _FailoverMember:
    """Connects the components that a load balancer needs in order to be a leader or a standby."""

    def __init__(
        self,
        runtime: ContainerRuntime,
        context: BalancerProcessContext,
        lock: LeaderLock,
        identity: LockHolder,
        predecessor_demand: Callable[[str], RequestDemand],
    ) -> None:
        self._runtime = runtime
        self._context = context
        self._identity = identity
        self._predecessor_demand = predecessor_demand
        self._election = LeaderElection(identity, needs_evidence=lock.spans_nodes)
        self._control_plane: ControlPlane | None = None
        self._earlier_standbys = EarlierStandbys(self._is_leader, self._is_upgrade_pending)

        registry = context.registry
        leader_client = LeaderClient(
            registry,
            self._election,
            lambda: context.settings,
            lambda: context.config_json,
            context.static_cache,
            on_follow=lambda holder: self._share_token(lock, holder.admin_token),
            on_revert=self._record_revert,
        )
        self._share_token(lock)
        local_admin = create_local_admin(
            registry,
            context.admin_access,
            TrustedProxies(context.settings.trusted_proxies).identify_for_admin,
            ElectionRole.STANDBY.value,
            has_leader=lambda: leader_client.is_connected,
        )
        self._failover = FailoverManager(
            context.settings.fleet,
            lock,
            self._election,
            self._create_term,
            leader_client,
            registry,
            local_admin,
        )
        self._leader_server = LeaderServer(
            registry,
            self._is_leader,
            self._offer_config,
            earlier_standbys=self._earlier_standbys,
            is_upgrade_reverted=lambda: context.is_upgrade_reverted,
        )

    @asynccontextmanager
    async def run(self, listener: socket.socket, released: Released) -> AsyncIterator[ControlSession]:
        """Serve the peer port and take part in the election during a `with` block."""
        context = self._context
        failover = self._failover
        async with AsyncExitStack() as stack:
            # The peer server closes last, because a leader that resigns uses it to find a successor.
            server = PeerServer(self._identity.key, lambda: failover.admin)
            await stack.enter_async_context(server.serve(listener, context.settings))
            self._leader_server.register(server)
            await stack.enter_async_context(self._runtime.connect_peers(server, self._identity, failover))

            sharing = self._create_certificate_sharing()
            if sharing is not None:
                sharing.register(server)
                sharing.start()
                stack.push_async_callback(sharing.close)

            stack.push_async_callback(failover.close, self._leader_server)
            # A standby may have taken over during a hot restart.
            allow_standby = context.settings.standby or context.is_handing_over
            await failover.open(allow_standby=allow_standby, serving=released.serving, is_gone=self._is_gone)
            context.has_started = True
            if sharing is not None:
                await sharing.wait_until_ready()
            yield ControlSession(
                failover, partial(failover.begin_shutdown, self._leader_server), self._get_control_plane
            )

    def _share_token(self, lock: LeaderLock, leader_token: str = "") -> None:
        """Adopt the leader's generated admin token, and put that into the lock at a takeover."""
        adopt_token(self._context, leader_token)
        access = self._context.admin_access
        if access.is_generated and access.token is not None:
            lock.set_admin_token(access.token.get_secret_value())

    def _create_certificate_sharing(self) -> "CertificateSharing | None":
        renewer = self._context.certificates.renewer
        if renewer is None:
            return None
        from loadbalancer.platform.standby.certificates import CertificateSharing

        return CertificateSharing(
            renewer,
            self._identity,
            self._election,
            self._failover,
            expects_standbys=self._context.settings.standby,
        )

    def _create_term(self, fence: Fence) -> ControlPlane:
        context = self._context

        # Without either, a standby would have taken over, and this load balancer could not have started.
        if context.settings.standby or context.is_handing_over or context.has_started:
            self._earlier_standbys.expect()

        self._control_plane = ControlPlane(
            context,
            self._runtime.create_backend_factory(fence),
            ElectionRole.ACTIVE.value,
            open_storage=lambda name: self._runtime.open_storage(name, fence),
            find_platform=find_engine_platform,
            standby_demand=self._get_peer_demand,
            find_upgrade_obstacle=self._find_upgrade_obstacle,
        )
        return self._control_plane

    async def _find_upgrade_obstacle(self) -> str:
        return (
            self._earlier_standbys.find_obstacle()
            or await find_process_obstacle(self._context)
            or await _find_previous_container()
        )

    def _record_revert(self) -> None:
        self._context.is_upgrade_reverted = True

    def _is_upgrade_pending(self) -> bool:
        return self._control_plane is not None and self._control_plane.upgrade.is_pending()

    def _is_leader(self) -> bool:
        return self._failover.admin is not None

    def _get_control_plane(self) -> ControlPlane | None:
        return self._control_plane if self._is_leader() else None

    def _get_peer_demand(self, service: str) -> RequestDemand:
        standbys = self._leader_server.get_demand(service)
        predecessor = self._predecessor_demand(service)
        return RequestDemand(
            standbys.in_flight + predecessor.in_flight, standbys.completed + predecessor.completed
        )

    def _is_gone(self, holder: LockHolder) -> bool:
        # In a container, the other process of a hot restart has had the same identity.
        is_same = (holder.kind, holder.who) == (self._identity.kind, self._identity.who)
        return self._context.is_handing_over and is_same

    def _offer_config(self, config_json: str) -> None:
        config = migrate_loaded_config(decode_document(config_json))
        try:
            loaded = LoadedConfig.model_validate(config)
        except ValidationError:  # Its text could quote a secret.
            reason = "a standby of a later release has a value that this one rejects; upgrade the leader too"
            log_config_failure(reason, ConfigFailureCause.INVALID_CONFIG)
        else:
            self._context.on_reload.notify(loaded)
