"""Simulated external servers, and services that use them."""

import json
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from loadbalancer.fleet.health.probe.http2 import MultiProtocolProber
from loadbalancer.fleet.health.probe.prober import HeartbeatNotReady, HeartbeatOutcome, make_refused_miss
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.reconcile import external_servers
from loadbalancer.routing.server_kind import ServerKind
from tests.support.control.rig import ControlPlaneRig

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"


class Network:
    """The external servers that are up, and the addresses of names."""

    def __init__(self, world: ControlPlaneRig) -> None:
        self._world = world
        self.up = {A, B, C}
        self.unready: set[str] = set()
        self.loads: dict[str, ReportedLoad] = {}
        self.heartbeats: Counter[str] = Counter()
        self.failure: HeartbeatOutcome = None
        """If set, this is the outcome of every heartbeat."""
        self.names: dict[str, list[str]] = {}

    async def identify(self, host: str, port: int, spec: Any) -> ServerKind:
        return ServerKind.KEEP_ALIVE

    async def probe(self, host: str, port: int, spec: Any) -> HeartbeatOutcome:
        if not spec.upstream:
            return await self._world.probe(host, port, spec)

        self.heartbeats[host] += 1
        if self.failure is not None:
            return self.failure
        if host in self.unready:
            return HeartbeatNotReady("heartbeat returned 503")
        return self.loads.get(host) if host in self.up else make_refused_miss(host, port)

    async def resolve(self, name: str) -> list[str]:
        if name not in self.names:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return self.names[name]


@contextmanager
def simulate_network(world: ControlPlaneRig) -> Iterator[Network]:
    network = Network(world)
    with (
        mock.patch.object(MultiProtocolProber, "probe", network.probe),
        mock.patch.object(external_servers, "resolve_name", network.resolve),
    ):
        yield network


def table(*hosts: str) -> str:
    return f"[service.shop]\nupstream = {json.dumps([f'http://{host}' for host in hosts])}\n"


async def apply(world: ControlPlaneRig, text: str) -> None:
    await world.apply(text)
    await world.settle()


async def roll_back(world: ControlPlaneRig) -> None:
    await world.call("DELETE", "/shop/deploy")
    await world.settle()
