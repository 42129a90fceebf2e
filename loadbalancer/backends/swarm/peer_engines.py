"""Clients for the Docker Engines of other nodes, which the standbys on those nodes make available.

The Swarm API can neither load an image on a node, nor attach to a container there, nor read its statistics.
`platform.standby.engine_tunnel` provides the connections.

With them, the leader reuses the code of the Docker backend on every node that has a standby. It gains no
privilege, because it runs on a manager, which can already start any container on any node.
"""

import asyncio
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any
from weakref import WeakSet

import aiohttp
from aiodocker import Docker
from aiohttp.client_proto import ResponseHandler

from loadbalancer.backends.docker.client import TunnelEngineClient
from loadbalancer.backends.docker.containers.stats import read_container_resources
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.errors import EngineUnavailableError
from loadbalancer.fleet.model.backend import ResourceReading
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.util.waiting import WakeupEvent, wait_for_first

DISCONNECTED_MESSAGE = "the load balancer on that node has disconnected"

OpenTunnel = Callable[[], Awaitable[socket.socket]]
"""Returns a new connection to a node's Docker Engine, or raises `EngineUnavailableError`."""


class _TunnelConnector(aiohttp.BaseConnector):
    def __init__(self, open_tunnel: OpenTunnel) -> None:
        super().__init__(limit=0)
        self._open_tunnel = open_tunnel
        self._protocols: WeakSet[ResponseHandler] = WeakSet()
        self._aborted: asyncio.Future[None] = self._loop.create_future()

    async def _create_connection(self, *args: Any, **kwargs: Any) -> ResponseHandler:
        protocol = self._factory()

        async def connect() -> None:
            await self._loop.create_connection(lambda: protocol, sock=await self._open_tunnel())
            self._protocols.add(protocol)

        if not await wait_for_first(self._aborted, work=connect()):
            raise EngineUnavailableError(DISCONNECTED_MESSAGE)
        return protocol

    def abort(self) -> None:
        """Break all connections. Closing them would wait for an unreachable node to take their data."""
        self._aborted.set_result(None)
        for protocol in self._protocols:
            if protocol.transport is not None:
                protocol.transport.abort()


class PeerEngines:
    """The engines that the connected standbys provide. All services share one instance."""

    def __init__(self) -> None:
        self._clients: dict[Docker, str] = {}
        """The node ID of each client, oldest first. A node may have several standbys."""
        self.changed = WakeupEvent()
        self.copy_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """By node ID. They keep the services from copying their images to a new node all at once."""

    @property
    def by_node(self) -> dict[str, Docker]:
        return {node_id: docker for docker, node_id in self._clients.items()}

    @asynccontextmanager
    async def register(self, node_id: str, open_tunnel: OpenTunnel) -> AsyncIterator[None]:
        """Provide a node's engine until the block ends. Calls that are in progress then fail."""
        connector = _TunnelConnector(open_tunnel)
        docker = TunnelEngineClient(connector, DISCONNECTED_MESSAGE)
        self._clients[docker] = node_id
        self.changed.interrupt()
        try:
            yield
        finally:
            del self._clients[docker]
            self.changed.interrupt()
            connector.abort()
            await docker.close()
            await connector.close()


class NodeEngines:
    """The engines that one backend can reach: that of its own node, and those of the standbys."""

    def __init__(self, own_node_id: str, own_docker: Docker, peers: PeerEngines) -> None:
        self.own_node_id = own_node_id
        self.own_docker = own_docker
        self.peers = peers

    @property
    def by_node(self) -> dict[str, Docker]:
        return {**self.peers.by_node, self.own_node_id: self.own_docker}

    async def read_resources(self, node_ids: Mapping[Instance, str]) -> dict[Instance, ResourceReading]:
        """Read the counters of those instances whose node can be reached, given the node of each."""

        def select(node_id: str) -> Sequence[Instance]:
            return [instance for instance, other in node_ids.items() if other == node_id]

        readings = await asyncio.gather(
            *(read_container_resources(docker, select(node_id)) for node_id, docker in self.by_node.items())
        )
        return {instance: reading for of_node in readings for instance, reading in of_node.items()}


def explain_unreachable(node: SwarmNode) -> str:
    """Return why a node's engine is not among the `NodeEngines`, as a clause about the node."""
    if node.attributes.get("node.role") == "worker":
        return f"it is a worker, which runs no load balancer (docker node promote {node.name} changes that)"
    return "its load balancer is not running, is not connected yet, or is cut off from the overlay network"
