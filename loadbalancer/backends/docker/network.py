"""Finds or creates the Docker network on which the load balancer reaches its replicas.

A load balancer in a container uses that container's network. A load balancer on the host creates a bridge
network, which all its services share, and removes it at shutdown. In either case,
`--network` selects a different network.
"""

import asyncio
import errno
import re
import socket
from dataclasses import dataclass
from pathlib import Path
from weakref import WeakValueDictionary

import structlog
from aiodocker import Docker
from aiodocker.networks import DockerNetwork

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import EngineConnectivity, engine_call, ignore_not_found
from loadbalancer.backends.docker.engine_types import ContainerDetails, Endpoint
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError, NotLeaderError

DEFAULT_BRIDGE = "bridge"
"""Docker's default network, which does not resolve container names."""

_SPECIAL_NETWORKS = ("host", "none")
_SWARM_SYSTEM_NETWORKS = ("ingress", "docker_gwbridge")
"""The networks through which Swarm publishes ports. They do not carry traffic between containers."""

_ID_IN_MOUNTS = re.compile(r"/containers/([0-9a-f]{64})/")

_network_locks: WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock] = WeakValueDictionary()

log = structlog.get_logger(__name__)


def _get_network_lock() -> asyncio.Lock:
    """Return the lock under which services create and remove their shared network. On an older engine,
    concurrent requests create several networks with the same name.
    """
    return _network_locks.setdefault(asyncio.get_running_loop(), asyncio.Lock())


@dataclass(frozen=True, slots=True)
class ReplicaNetwork:
    """The network that replicas are attached to.

    Args:
        is_managed: Whether the network was created for this fleet and is removed with it.
    """

    id: str
    name: str
    is_managed: bool = False

    @property
    def has_dns(self) -> bool:
        """Whether containers can resolve each other by name."""
        return self.name != DEFAULT_BRIDGE

    def get_address(self, details: ContainerDetails) -> str | None:
        """Return a container's address on this network from its inspect data, or None if it has none."""
        for endpoint in details["NetworkSettings"]["Networks"].values():
            if endpoint["NetworkID"] == self.id:
                return endpoint["IPAddress"] or endpoint["GlobalIPv6Address"] or None
        return None

    async def remove(self, docker: Docker, label: str) -> None:
        """Remove the network if it was created for this fleet and no replica is still running on it.

        Args:
            label: The name of the label that the replicas of all services have.
        """
        if not self.is_managed:
            return
        try:
            async with _get_network_lock(), engine_call(f"remove the network '{self.name}'"):
                if await engine_api.list_containers(docker, filters={"network": [self.id], "label": [label]}):
                    return
                with ignore_not_found():  # Another service may have been faster.
                    await engine_api.remove_network(docker, self.id)
        except NotLeaderError:
            pass  # The new leader is using the network.
        except BackendError as error:
            log.warning(
                "cannot remove network",
                code=LogCode.NETWORK_CLEANUP_FAILED,
                network=self.name,
                reason=str(error),
            )


class ReplicaNetworks:
    """Remembers the networks of one service's replicas, so that a start need not look its network up.

    Args:
        label: The name of the label that marks a fleet's objects.
        shared_fleet: The fleet after which the network of all services is named.
        own_details: The inspect data of the load balancer's container, or None if it runs on the host.
        former: A network on which adopted replicas may still run. See `name_former_network`.
    """

    def __init__(
        self,
        docker: Docker,
        label: str,
        shared_fleet: str,
        own_details: ContainerDetails | None,
        former: ReplicaNetwork | None,
    ) -> None:
        self._docker = docker
        self._label = label
        self._shared_fleet = shared_fleet
        self._own_details = own_details
        self.former = former

        self._known: dict[str, ReplicaNetwork] = {}
        """The networks by the value of `--network`, which is empty if that option is not set."""
        self._stale: set[str] = set()
        self._lock = asyncio.Lock()

    async def get(self, spec: ServiceSpec) -> ReplicaNetwork:
        """Find or create the network that carries requests to the replicas of `spec`."""
        chosen = next(iter(spec.networks), "")

        async with self._lock:
            if chosen not in self._known or chosen in self._stale:
                self._known[chosen] = await find_or_create_network(
                    self._docker, chosen, self._shared_fleet, self._label, self._own_details
                )
                self._stale.discard(chosen)
            return self._known[chosen]

    def invalidate(self) -> None:
        """Look each network up again at its next use, because it may have been removed."""
        self._stale.update(self._known)

    async def remove_unused(self, connectivity: EngineConnectivity) -> None:
        """Remove the networks that were created for the fleet, unless a replica still runs on them."""
        for network in filter(None, (*self._known.values(), self.former)):
            if network.is_managed and connectivity.problem:
                log.warning(
                    "cannot remove network",
                    code=LogCode.NETWORK_CLEANUP_FAILED,
                    network=network.name,
                    reason=connectivity.problem,
                )
            else:
                await network.remove(self._docker, self._label)


async def find_or_create_network(
    docker: Docker, chosen: str, fleet: str, label: str, own_details: ContainerDetails | None
) -> ReplicaNetwork:
    """Return the network for a fleet's replicas: the configured one, or else that of the load balancer's
    container, or else a bridge network that is created on demand.

    Args:
        chosen: The network that the user configured, or an empty string.
        label: The name of the label that marks a fleet's objects.
        own_details: The inspect data of the load balancer's container, or None if it runs on the host.

    Raises:
        BackendError: The network does not exist and cannot be created.
    """
    if chosen:
        found = await find_network(docker, chosen)
        if own_details is not None and not _can_reach(own_details, found):
            log.warning(
                "the load balancer is not on the network of its replicas",
                code=LogCode.REPLICA_NETWORK_NOT_JOINED,
                network=found.name,
                remedy=f"docker network connect {found.name} {own_details['Name'].removeprefix('/')}",
            )
        return found

    if own_details is not None and (own_network := _get_container_network(own_details)):
        return own_network

    name = f"loadbalancer-{fleet}"
    async with _get_network_lock():
        if (existing := await find_fleet_network(docker, name, fleet, label)) is not None:
            return existing
        created = await docker.networks.create(
            {"Name": name, "Driver": "bridge", "CheckDuplicate": True, "Labels": {label: fleet}}
        )
    return ReplicaNetwork(created.id, name, is_managed=True)


async def find_fleet_network(docker: Docker, name: str, fleet: str, label: str) -> ReplicaNetwork | None:
    """Return a bridge network that may have been created for a fleet, or None if none has this name."""
    for network in await engine_api.list_networks(docker, filters={"name": [name]}):
        if network["Name"] == name:
            return ReplicaNetwork(network["Id"], name, is_managed=network["Labels"] == {label: fleet})
    return None


async def find_network(docker: Docker, name: str) -> ReplicaNetwork:
    """Find a network by name or id, or raise `BackendError`."""
    with ignore_not_found():
        details = await engine_api.inspect_network(docker, name)
        return ReplicaNetwork(details["Id"], details["Name"])
    raise BackendError(
        f"--network: there is no network '{name}'; to create it, run: docker network create {name}",
        code=ErrorCode.NETWORK_NOT_FOUND,
    )


def get_advertised_address(own_details: ContainerDetails) -> str:
    """Return the address at which other containers can reach the load balancer's container.

    A user-defined network is preferred, because the replicas are on it.
    """
    networks = own_details["NetworkSettings"]["Networks"]
    for name in sorted(networks, key=lambda name: name in (DEFAULT_BRIDGE, *_SWARM_SYSTEM_NETWORKS)):
        if address := networks[name]["IPAddress"] or networks[name].get("GlobalIPv6Address"):
            return str(address)
    return "127.0.0.1"  # The container uses host networking.


def is_remote_address(details: ContainerDetails, address: str) -> bool:
    """Return whether a container's address is on a network whose gateway is not this machine.

    The bridges of rootless Docker are in another network namespace, and those of Docker Desktop are in a
    virtual machine. A route may lead there all the same, so the result only serves to explain a failure.
    """
    for endpoint in details["NetworkSettings"]["Networks"].values():
        if endpoint["IPAddress"] == address and endpoint.get("Gateway"):
            try:
                with socket.socket() as probe:
                    probe.bind((endpoint["Gateway"], 0))
            except OSError as error:
                return error.errno == errno.EADDRNOTAVAIL
    return False


async def connect_container(docker: Docker, name: str, container_id: str, endpoint: Endpoint) -> None:
    """Connect a container to an additional network, with the `endpoint` settings if the network has DNS.

    Raises:
        BackendError: The network does not exist.
    """
    found = await find_network(docker, name)
    config: dict[str, object] = {"Container": container_id}
    if found.has_dns:
        config["EndpointConfig"] = endpoint
    await (await docker.networks.get(found.id)).connect(config)


async def disconnect_container(docker: Docker, name: str, container_id: str) -> None:
    """Make a stopped container forget a network. Only its name works once that network has been replaced."""
    await DockerNetwork(docker, name).disconnect({"Container": container_id, "Force": True})  # type: ignore[no-untyped-call]


def _get_container_network(details: ContainerDetails) -> ReplicaNetwork | None:
    """Return a container's network, or None if it uses host networking.

    Raises:
        BackendError: The container is on several user-defined networks, so the choice is ambiguous.
    """
    networks = details["NetworkSettings"]["Networks"]
    created = [name for name in networks if name != DEFAULT_BRIDGE and name not in _SPECIAL_NETWORKS]
    if len(created) > 1:
        raise BackendError(
            f"the load balancer is on several networks ({', '.join(sorted(created))}); choose the replica "
            "network with --network",
            code=ErrorCode.AMBIGUOUS_NETWORK,
        )
    # The default bridge comes last, because it has no DNS.
    for name in (*created, DEFAULT_BRIDGE):
        if name in networks:
            return ReplicaNetwork(networks[name]["NetworkID"], name)
    return None


def _can_reach(own_details: ContainerDetails, network: ReplicaNetwork) -> bool:
    """Whether the load balancer's container is attached to `network` or uses host networking."""
    networks = own_details["NetworkSettings"]["Networks"]
    return "host" in networks or any(endpoint["NetworkID"] == network.id for endpoint in networks.values())


async def inspect_own_container(docker: Docker) -> ContainerDetails:
    """Return the inspect data of the load balancer's own container. The container ID is taken from
    /proc/self/mountinfo or the hostname.

    Raises:
        BackendError: The container does not belong to this engine.
    """
    candidates = [socket.gethostname()]
    mounts = Path("/proc/self/mountinfo").read_text()  # noqa: ASYNC240 - the kernel makes it, no disk
    if match := _ID_IN_MOUNTS.search(mounts):
        candidates.insert(0, match[1])
    for candidate in candidates:
        with ignore_not_found():
            return await engine_api.inspect_container(docker, candidate)
    raise BackendError(
        "the load balancer runs in a container that this Docker Engine does not know: "
        "mount the socket of the engine that runs it",
        code=ErrorCode.NETWORK_ERROR,
    )
