"""Clients and the gateway: leases, timeouts, roles, labels and custom clients."""

import json
from typing import Any, ClassVar

import pytest

from analysis.simulation import algorithm
from analysis.simulation.checkers.models import Counter as CounterModel
from analysis.simulation.clients import Client
from analysis.simulation.delays import DelayDistribution, DistributionKind
from analysis.simulation.faults import CrashFault
from analysis.simulation.messages import GATEWAY, Leader, Read
from analysis.simulation.run import Settings, simulate
from analysis.simulation.settings import Role
from analysis.simulation.world import World
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node
from tests.support.simulation.nodes import FIXED, CountingNode, Ping, start_world


class Leading(CountingNode):
    """The second node leads from time to time."""

    @timer(0.3)
    def lead(self) -> None:
        if self.id == "n2":
            self.send(GATEWAY, Leader(lease=0.5))


def test_gateway_prefers_leader_until_lease_expires() -> None:
    world, events = start_world(Leading, nodes=3)
    assert [world.gateway.choose() for _ in range(4)] == ["n1", "n2", "n3", "n1"]
    world.run_until(40)
    assert [world.gateway.choose() for _ in range(2)] == ["n2", "n2"]
    world.crash("n2")
    world.run_until(84)
    assert world.gateway.choose() == "n2"
    world.run_until(90)
    assert world.gateway.leader is None
    assert world.gateway.choose() == "n2"  # its turn
    assert world.gateway.choose() == "n3"
    assert [event["node"] for event in events if event["e"] == "leader"] == ["n2"]
    world.restart("n2")
    world.run_until(130)
    world.gateway.failed("n1")
    assert world.gateway.leader == "n2"
    world.gateway.failed("n2")
    assert world.gateway.leader is None
    world.close()


def test_client_continues_after_timeout() -> None:
    settings = Settings(
        "majority",
        nodes=1,
        clients=1,
        faults=(CrashFault("n1", 0, 450),),
        patience=100,
        steps=1000,
        delay=FIXED,
    )
    outcome = simulate(settings)
    returned = [json.loads(line) for line in outcome.trace if '"return"' in line]
    assert {event["outcome"] for event in returned[:3]} <= {"unknown", "failed"}
    assert returned[-1]["outcome"] == "ok"
    assert outcome.verdict.holds
    assert any(not operation.completed for operation in outcome.history.values())


@pytest.mark.parametrize(
    ("roles", "names"),
    [
        ((Role.READER,), {"c1": {"read"}, "c2": {"read"}}),
        ((Role.READER, Role.WRITER), {"c1": {"read"}, "c2": {"write"}}),
        ((Role.BOTH,), {"c1": {"read", "write"}, "c2": {"read", "write"}}),
    ],
)
def test_client_roles(roles: tuple[Role, ...], names: dict[str, set[str]]) -> None:
    outcome = simulate(Settings("majority", clients=2, roles=roles, steps=1000), record=False)
    done: dict[str, set[str]] = {}
    for operation in outcome.history.values():
        if operation.completed:
            done.setdefault(operation.client, set()).add(operation.kind)
    assert done == names


def test_client_label_shows_operation() -> None:
    world, _ = start_world(
        CountingNode,
        clients=1,
        pause=DelayDistribution(DistributionKind.FIXED, 10),
        roles=(Role.READER,),
        patience=50,
    )
    labels = []
    for time in (11, 20):
        world.run_until(time)
        labels.append(world.clients["c1"].label)
    world.crash("n2")
    world.run_until(85)
    assert [*labels, world.clients["c1"].label] == ["R", "R0", "R-"]
    world.close()


def test_operation_limit_is_per_client() -> None:
    outcome = simulate(Settings("majority", clients=3, operations=2), record=False)
    assert len(outcome.history) == 6


class Adder(Client):
    """Adds to a counter."""

    model = CounterModel()

    async def operate(self) -> None:
        await self.call("add", Ping(1), argument=1, result=lambda answer: None)
        await self.call("read", Read())


def test_algorithm_defines_client_companions_and_model() -> None:
    class Central(Node):
        client = Adder
        companions: ClassVar[dict[str, type[Node]]] = {"database": CountingNode}
        arranged: ClassVar[list[int]] = []

        @classmethod
        def arrange(cls, world: World) -> None:
            cls.arranged.append(len(world.machines))

        @endpoint(Ping)
        async def ping(self, message: Ping, sender: str) -> Any:
            return await self.ask("database", message)

        @endpoint(Read)
        async def read(self, message: Read, sender: str) -> Any:
            return await self.ask("database", message)

    outcome = simulate(
        Settings("own", clients=2, steps=1000), algorithm=algorithm.algorithm_from_class(Central, "own")
    )
    assert Central.arranged == [6]
    assert json.loads(outcome.trace[0])["nodes"] == ["n1", "n2", "n3", "n4", "n5", "database"]
    assert outcome.verdict.holds
    assert len(outcome.history) > 20
    assert outcome.history[1].kind == "add"


def test_reports_client_error() -> None:
    class Broken(Client):
        async def operate(self) -> None:
            raise KeyError("seat")

    class Plain(CountingNode):
        client = Broken

    outcome = simulate(
        Settings("own", clients=1, steps=100), algorithm=algorithm.algorithm_from_class(Plain, "own")
    )
    assert len(outcome.errors) == 1
    assert "c1, operate: line" in outcome.errors[0]
    assert "KeyError: 'seat'" in outcome.errors[0]
