"""Nodes and worlds for the tests of the simulator."""

from collections import Counter
from dataclasses import dataclass
from typing import Any

from analysis.simulation import algorithm
from analysis.simulation.delays import DelayDistribution, DistributionKind
from analysis.simulation.messages import Read
from analysis.simulation.run import Settings
from analysis.simulation.trace import TraceRecorder
from analysis.simulation.world import World
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node

FIXED = DelayDistribution(DistributionKind.FIXED, 5)


@dataclass(frozen=True)
class Ping:
    number: int = 0


class CountingNode(Node):
    """Counts pings, in storage and in memory, and records when its timer fires."""

    def __init__(self, surroundings: Any) -> None:
        super().__init__(surroundings)
        self.memory = 0
        self.ticks: list[float] = []
        self.answers: list[Any] = []

    @endpoint(Ping)
    def ping(self, message: Ping, sender: str) -> int:
        self.memory += 1
        self.storage["pings"] = self.storage.get("pings", 0) + 1
        return message.number

    @endpoint(Read)
    def read(self, message: Read, sender: str) -> Any:
        return self.storage.get("pings", 0)

    @timer(0.5)
    def tick(self) -> None:
        self.ticks.append(self.now())


def start_world(node: type[Node], **settings: Any) -> tuple[World, list[dict[str, Any]]]:
    """Return a started world and the list that collects its events."""
    events: list[dict[str, Any]] = []
    options = {"nodes": 2, "clients": 0, "delay": FIXED, **settings}
    world = World(
        Settings("own", **options),
        algorithm.algorithm_from_class(node, "own"),
        TraceRecorder(events.append, keep=False),
    )
    world.start()
    world.run_until(0)
    return world, events


def get_node(world: World, id: str) -> Any:
    """Return the node that currently runs on a machine."""
    return world.machines[id].node


def count_event_kinds(events: list[dict[str, Any]]) -> Counter[str]:
    return Counter(event["e"] for event in events)
