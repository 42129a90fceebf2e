"""Measures what a solution costs in fixed runs without faults."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from statistics import fmean

from analysis.simulation import run
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.delays import parse_delay
from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.clients import ConvergingClient
from analysis.simulation.exercises.worlds.drawer import CLIENT_DELAY_STEPS, base_settings
from analysis.simulation.script import ScriptStep, format_script
from analysis.simulation.settings import STEPS_PER_SECOND, Settings
from analysis.simulation.watchdog import detect_stall
from analysis.simulation.world import World

BENCHMARK_NODES, BENCHMARK_OPERATIONS, BENCHMARK_SECONDS = 7, 100, 10
"""The size of the measured run. The duration applies to converging exercises, whose updates never wait."""
BENCHMARK_STEPS = BENCHMARK_SECONDS * STEPS_PER_SECOND
POLL_STEPS = 10
"""Resolution of the time to converge."""


@dataclass(frozen=True)
class Cost:
    """The cost of a solution.

    Args:
        messages: Messages between different nodes per operation, including responses and background traffic.
        seconds: The longest time that an update took to reach all nodes, or the mean response time if the
            exercise does not converge.
    """

    messages: float
    seconds: float
    converges: bool

    def __str__(self) -> str:
        time = "to converge" if self.converges else "to respond"
        return (
            f"{self.messages:.3g} messages per operation and {self.seconds:.2g} s {time} "
            f"with {BENCHMARK_NODES} nodes"
        )

    def fits(self, budget: Mapping[str, float]) -> bool:
        """Whether the cost is within a budget of `messages` and `seconds`."""
        return self.messages <= budget["messages"] and self.seconds <= budget["seconds"]


def benchmark_settings(name: str, file: str) -> Settings:
    """Return the settings of the measured run. Its operations go to the nodes in turn."""
    exercise = load_exercises()[name]
    settings = replace(base_settings(name, file, BENCHMARK_NODES), client_delay=CLIENT_DELAY_STEPS)
    if not exercise.converges:
        return replace(settings, clients=1, operations=BENCHMARK_OPERATIONS, steps=1000 * STEPS_PER_SECOND)
    arrivals = [
        (1 + n % BENCHMARK_NODES, n * BENCHMARK_STEPS // BENCHMARK_OPERATIONS)
        for n in range(BENCHMARK_OPERATIONS)
    ]
    return _with_updates(settings, exercise.update, arrivals)


def list_uneven_workloads(name: str, file: str) -> list[tuple[str, Settings]]:
    """Return the other runs in which a budget must hold, each with a clause that describes it.

    An even load hides solutions that wait for a batch to fill, or for other nodes to be busy.
    """
    rng, nodes = random.Random(name), range(1, BENCHMARK_NODES + 1)
    times = range(0, BENCHMARK_STEPS, POLL_STEPS)

    def draw(count: int, at_nodes: Sequence[int], at_times: Sequence[int]) -> list[tuple[int, int]]:
        return [(rng.choice(at_nodes), rng.choice(at_times)) for _ in range(count)]

    total = BENCHMARK_OPERATIONS
    workloads = [("the updates arrive at random", draw(total, nodes, times)) for _ in range(2)]
    workloads += [("all updates arrive at once", draw(total, nodes, times[:1]))]
    for busy in (nodes[0], nodes[-1]):
        workloads.append((f"all updates arrive at n{busy}", draw(total, [busy], times)))
        for burst in (times[:1], times[:10], times[-1:]):
            lone = [(node, rng.choice(times)) for node in nodes]
            arrivals = draw(total - len(lone), [busy], burst) + lone
            workloads.append((f"n{busy} gets a burst and the other updates arrive one by one", arrivals))
    # A solution that slows down when it is idle is slowest just after a round, which may be at any time.
    for at in times[::-6]:
        for node in (nodes[0], rng.choice(nodes[1:])):
            others = draw(total - 1, nodes, rng.choice((times[:1], times[:1], times[:10], times[-1:])))
            workloads.append(("one update arrives apart from a burst", [*others, (node, at)]))
    settings, kind = benchmark_settings(name, file), load_exercises()[name].update
    return [
        (about, _with_updates(replace(settings, seed=seed), kind, arrivals))
        for seed, (about, arrivals) in enumerate(workloads, 2)
    ]


def _with_updates(settings: Settings, kind: str, arrivals: Sequence[tuple[int, int]]) -> Settings:
    """Script an update for each pair of a node's number and a step."""
    ordered = enumerate(sorted(arrivals, key=itemgetter(1)), 1)
    # Each update has its own client, so that a slow response cannot reduce the load.
    script = format_script([[ScriptStep(f"n{node}", kind, value, at)] for value, (node, at) in ordered])
    return replace(
        settings, script=script, clients=len(arrivals), steps=BENCHMARK_STEPS, pause=parse_delay("0")
    )


def measure_cost(settings: Settings, algorithm: Algorithm) -> Cost:
    """Run the benchmark with a solution that has passed it without errors."""
    world = run.create_world(settings, algorithm, None)
    client = world.algorithm.client
    for machine in world.machines.values():
        machine.end_collisions()
    try:
        with detect_stall(world.loop.progress):
            world.start()
            if issubclass(client, ConvergingClient):
                steps = _measure_convergence(world, client)
            else:
                world.run_until_clients_finish(settings.steps)
                answered = [operation for _, operation in world.history if operation.completed]
                steps = fmean([operation.returned - operation.called for operation in answered] or [0])
        operations = max(len(world.history) + world.failed, 1)
        messages = world.network.sent_between_nodes / operations
        return Cost(messages, steps / STEPS_PER_SECOND, issubclass(client, ConvergingClient))
    finally:
        world.close()


def _measure_convergence(world: World, client: type[ConvergingClient]) -> float:
    """Run the world to its end, and return the longest time from an update's call until all nodes had it."""
    longest, spread = 0.0, 0
    for now in range(POLL_STEPS, world.settings.steps + world.settings.settle + 1, POLL_STEPS):
        world.run_until(now)
        updates = [operation for _, operation in world.history]
        states = run.collect_states(world).values() if spread < len(updates) else ()
        while spread < len(updates):
            longest = max(longest, now - updates[spread].called)
            if not all(client.includes(state, updates[: spread + 1]) for state in states):
                break
            spread += 1
    return longest
