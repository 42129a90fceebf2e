"""The simulated world: crashes, pauses, partitions, clock skew and network faults."""

import asyncio
import itertools
import json
from collections.abc import Callable
from typing import Any

import pytest

from analysis.simulation import algorithm, network, trace
from analysis.simulation.delays import DelayDistribution, DistributionKind
from analysis.simulation.faults import (
    ClockSkewFault,
    CrashFault,
    Draws,
    PartitionFault,
    PauseFault,
    SlowLinkFault,
    Storage,
    draw_faults,
)
from analysis.simulation.machine import MachineState
from analysis.simulation.messages import Write
from analysis.simulation.run import Settings, simulate
from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node
from tests.support.simulation.nodes import CountingNode, Ping, count_event_kinds, get_node, start_world

# Machines


@pytest.mark.parametrize(("storage", "pings"), [(Storage.KEPT, 1), (Storage.LOST, None)])
def test_crash_clears_memory_and_optionally_storage(storage: Storage, pings: int | None) -> None:
    world, events = start_world(CountingNode)
    get_node(world, "n1").send("n2", Ping())
    world.run_until(10)
    before = get_node(world, "n2")
    get_node(world, "n1").send("n2", Ping())
    world.crash("n2", storage)
    world.run_until(20)
    world.restart("n2")
    assert (before.memory, get_node(world, "n2").memory) == (1, 0)
    assert get_node(world, "n2").storage.get("pings") == pings
    assert [event["why"] for event in events if event["e"] == "lose"] == ["crash"]
    world.run_until(200)
    assert before.ticks == []  # the crashed node's timer stops
    world.close()


def test_crashed_coroutine_has_no_further_effect() -> None:
    class Tidy(Node):
        @endpoint(Ping)
        async def ping(self, message: Ping, sender: str) -> None:
            try:
                await self.sleep(10)
            finally:
                self.storage["tidied"] = True
                self.send(sender, Ping(1))

    world, events = start_world(Tidy)
    get_node(world, "n1").send("n2", Ping())
    world.run_until(10)
    world.crash("n2")
    world.run_until(20)
    world.restart("n2")
    assert not get_node(world, "n2").storage
    assert count_event_kinds(events)["send"] == 1
    world.close()


def test_response_to_crashed_incarnation_is_dropped() -> None:
    class Asking(CountingNode):
        @endpoint(Write)
        async def write(self, message: Write, sender: str) -> None:
            self.answers.append(await self.ask("n2", Ping(message.value)))

    world, events = start_world(Asking)
    get_node(world, "n2").send("n1", Write(1))
    world.run_until(5)
    world.crash("n1")
    world.restart("n1")
    get_node(world, "n2").send("n1", Write(2))
    world.run_until(50)
    assert get_node(world, "n1").answers == [2]
    assert [event["why"] for event in events if event["e"] == "lose"] == ["crash"]
    world.close()


def test_paused_node_defers_messages_and_timers() -> None:
    world, events = start_world(CountingNode)
    world.pause("n2")
    get_node(world, "n1").send("n2", Ping())
    world.run_until(120)
    assert (get_node(world, "n2").memory, get_node(world, "n2").ticks) == (0, [])
    world.resume("n2")
    world.run_until(121)
    assert (get_node(world, "n2").memory, get_node(world, "n2").ticks) == (1, [1.2])
    assert "lose" not in count_event_kinds(events)
    world.crash("n2")
    world.resume("n2")  # a node that is down does not resume
    assert world.machines["n2"].state is MachineState.DOWN
    world.close()


def test_clock_skew_affects_timers() -> None:
    world, _ = start_world(CountingNode)
    world.skew("n2", 2.0, 100)
    world.run_until(100)
    assert get_node(world, "n1").ticks == [0.5, 1.0]
    assert get_node(world, "n2").now() == 3.0
    assert get_node(world, "n2").ticks == [2.0, 2.5, 3.0]
    world.skew("n2", 0.5)
    world.run_until(200)
    assert get_node(world, "n2").now() == 3.5
    world.close()


# Network


def test_partition_drops_in_flight_messages() -> None:
    world, events = start_world(CountingNode, nodes=3)
    first = get_node(world, "n1")
    first.send("n2", Ping())
    world.run_until(2)
    world.partition([["n1"], ["n2"]])
    first.send("n2", Ping())
    first.send("n3", Ping())  # n3 is in no group
    world.run_until(20)
    assert [get_node(world, id).memory for id in ("n2", "n3")] == [0, 1]
    world.heal()
    first.send("n2", Ping())
    world.run_until(30)
    assert get_node(world, "n2").memory == 1
    assert [event["why"] for event in events if event["e"] == "lose"] == ["partition"] * 2
    assert (count_event_kinds(events)["partition"], count_event_kinds(events)["heal"]) == (1, 1)
    world.close()


def test_replaced_partition_does_not_heal_successor() -> None:
    early = PartitionFault((("n1",), ("n2",)), 10, 30)
    late = PartitionFault((("n1",), ("n2",)), 20, 60)
    world, events = start_world(CountingNode, faults=(early, late))
    world.run_until(40)
    get_node(world, "n1").send("n2", Ping())
    world.run_until(70)
    assert get_node(world, "n2").memory == 0
    assert [event["t"] for event in events if event["e"] == "heal"] == [60]
    world.close()


def test_slow_link_is_directional_and_temporary() -> None:
    world, events = start_world(CountingNode, faults=(SlowLinkFault("n1", "n2", 0, 10, 4),))
    world.run_until(1)
    get_node(world, "n1").send("n2", Ping())
    get_node(world, "n2").send("n1", Ping())
    world.run_until(15)
    get_node(world, "n1").send("n2", Ping())
    assert [event["due"] for event in events if event["e"] == "send"] == [21, 6, 20]
    world.close()


def test_manual_drop_applies_once() -> None:
    world, events = start_world(CountingNode)
    get_node(world, "n1").send("n2", Ping())
    (message,) = world.pending()
    assert message.envelope.message == Ping()
    assert [world.lose(message.id), world.lose(message.id), world.lose(99)] == [True, False, False]
    world.run_until(20)
    assert get_node(world, "n2").memory == 0
    assert [event["why"] for event in events if event["e"] == "lose"] == ["click"]
    assert world.pending() == []
    world.close()


class Sending(CountingNode):
    """Sends a hundred numbered pings at its start."""

    def start(self) -> None:
        super().start()
        for number in range(100 if self.id == "n1" else 0):
            self.send("n2", Ping(number))

    @endpoint(Ping)
    def ping(self, message: Ping, sender: str) -> int:
        self.answers.append(message.number)
        return 0


@pytest.mark.parametrize(
    ("options", "holds"),
    [
        ({}, lambda received: received == list(range(100))),
        ({"loss": 0.3}, lambda received: 40 < len(received) < 95 and received == sorted(received)),
        ({"duplicate": 0.3}, lambda received: 110 < len(received) < 160 and set(received) == set(range(100))),
        ({"reorder": 0.3}, lambda received: received != sorted(received) == list(range(100))),
        (
            {"delay": DelayDistribution(DistributionKind.UNIFORM, 1, 10)},
            lambda received: received != sorted(received) == list(range(100)),
        ),
        (
            {"delay": DelayDistribution(DistributionKind.UNIFORM, 1, 10), "ordered": True},
            lambda received: received == list(range(100)),
        ),
        ({"loss": 1.0}, lambda received: received == []),
    ],
)
def test_network_drops_duplicates_and_reorders(
    options: dict[str, Any], holds: Callable[[list[int]], bool]
) -> None:
    world, _ = start_world(Sending, **options)
    world.run_until(500)
    assert holds(get_node(world, "n2").answers)
    world.close()


def test_drops_message_to_unknown_node() -> None:
    world, events = start_world(CountingNode)
    get_node(world, "n1").send("n9", Ping())
    world.run_until(10)
    assert [event["why"] for event in events if event["e"] == "lose"] == ["stopped"]
    world.close()


def test_enforces_message_and_trace_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    class Flood(CountingNode):
        @endpoint(Ping)
        def ping(self, message: Ping, sender: str) -> int:
            self.send(self.others, message)
            self.send(self.others, message)
            return 0

        def start(self) -> None:
            self.send(self.others, Ping())

    monkeypatch.setattr(network, "MAX_IN_FLIGHT_MESSAGES", 1000)
    flood_algorithm = algorithm.algorithm_from_class(Flood, "flood")
    with pytest.raises(network.TooManyMessagesError, match="1,000"):
        simulate(Settings("flood", steps=1000), algorithm=flood_algorithm, record=False)
    monkeypatch.setattr(trace, "MAX_EVENTS", 500)
    with pytest.raises(trace.TraceTooLongError, match="500"):
        simulate(Settings("flood", steps=1000), algorithm=flood_algorithm)


# The world as a whole


def test_step_advances_to_next_event() -> None:
    world, events = start_world(CountingNode, clients=1)
    count = len(events)
    for _ in range(20):
        assert world.step()
        assert len(events) > count
        count = len(events)
    world.close()


async def test_world_runs_inside_another_loop() -> None:
    world, events = start_world(CountingNode, clients=1)
    loop = asyncio.get_running_loop()
    world.run_until(200)
    assert asyncio.get_running_loop() is loop
    assert count_event_kinds(events)["return"] > 2
    world.close()


def test_convergence_check() -> None:
    class Gossip(CountingNode):
        @timer(0.2)
        def tell(self) -> None:
            self.send(self.others, Write(self.storage.get("value", 0)))

        @endpoint(Write)
        def write(self, message: Write, sender: str) -> None:
            if message.value > self.storage.get("value", 0):
                self.storage["value"] = message.value

    class Silent(Gossip):
        def tell(self) -> None:
            pass

    never = (CrashFault("n1", 100), PartitionFault((("n2",), ("n3",)), 100), ClockSkewFault("n2", 10, 0.01))
    settings = Settings("own", nodes=3, check="converges", steps=500, loss=0.5, faults=never)
    assert simulate(settings, algorithm=algorithm.algorithm_from_class(Gossip, "own")).verdict.holds
    assert simulate(settings, algorithm=algorithm.algorithm_from_class(Silent, "own")).verdict.holds is False


def test_overlapping_faults_last_until_latest_end() -> None:
    until_300 = (
        CrashFault("n1", 100, 200),
        CrashFault("n1", 150, 300),
        PauseFault("n2", 100, 300),
        PauseFault("n2", 150, 200),
        SlowLinkFault("n1", "n2", 100, 300, 5.0),
        SlowLinkFault("n1", "n2", 150, 200, 9.0),
    )
    run = simulate(
        Settings("own", steps=500, faults=until_300),
        algorithm=algorithm.algorithm_from_class(CountingNode, "own"),
    )
    events = [json.loads(line) for line in run.trace]
    ends = {kind: [event["t"] for event in events if event["e"] == kind] for kind in ("restart", "resume")}
    assert ends == {"restart": [300], "resume": [300]}
    assert [(event["t"], event["factor"]) for event in events if event["e"] == "slow"] == [
        (100, 5.0),
        (150, 9.0),
        (200, 5.0),
        (300, 1.0),
    ]


def test_generated_crashes_are_spaced() -> None:
    for seed in range(20):
        drawn = draw_faults(seed, ["n1", "n2", "n3"], 2000, Draws(crashes=5, apart=100))
        assert len(drawn) == 5
        for before, after in itertools.pairwise(drawn):
            assert isinstance(before, CrashFault)
            assert before.until is not None
            assert after.at >= before.until + 100


def test_trace_formatting_is_deterministic() -> None:
    class Plain:
        pass

    assert trace.format_value({"b": {3, 1, 2}, "a": frozenset("xy")}) == "{'b': {1, 2, 3}, 'a': {'x', 'y'}}"
    assert trace.format_value(Plain()) == "<Plain>"
    assert trace.format_value(Ping(4)) == "Ping(4)"
    assert trace.format_value(MachineState.UP) == "MachineState.UP"
    assert len(trace.format_value("x" * 1000)) == trace.MAX_TEXT_CHARS
    assert trace.to_json_value({"a": [1, (2, None)], 3: Ping(), "f": float("inf")}) == {
        "a": [1, [2, None]],
        "3": "Ping()",
        "f": "inf",
    }
    deep: list[Any] = []
    deep.append(deep)
    assert len(json.dumps(trace.to_json_value(deep))) < 1000
