"""Enumerates the small worlds for the exhaustive search."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product

from analysis.simulation.exercises import Exercise, load_exercises
from analysis.simulation.exercises.worlds.drawer import base_settings, with_script
from analysis.simulation.script import ScriptStep
from analysis.simulation.settings import Settings

MAX_SMALL_WORLD_SIZE = 7
"""Size limit of an exhaustively searched world: the sum of its nodes, operations, clients and faults."""


@dataclass(frozen=True)
class SmallWorld:
    """A scripted world for the exhaustive search, with the faults that the search may inject."""

    size: int
    settings: Settings
    allow: tuple[str, ...]


def enumerate_small_worlds(name: str, file: str) -> list[SmallWorld]:
    """Return the worlds of up to `MAX_SMALL_WORLD_SIZE`, smallest first."""
    exercise = load_exercises()[name]
    fault_sets: list[tuple[str, ...]] = [()]
    if exercise.faults:
        fault_sets += [("timer",), ("crash",), ("duplicate",), ("crash", "timer"), ("timer", "timer")]
    worlds: dict[tuple[int, str, tuple[str, ...]], SmallWorld] = {}
    for nodes, allow in product((2, 3), fault_sets):
        for clients in _enumerate_scripts(exercise, nodes):
            size = nodes + sum(map(len, clients)) + len(clients) + len(allow)
            # Faults multiply the states, so only the shortest scripts get them.
            if size <= MAX_SMALL_WORLD_SIZE and (not allow or sum(map(len, clients)) <= 2):
                settings = with_script(base_settings(name, file, nodes), clients)
                worlds[nodes, settings.script, allow] = SmallWorld(size, settings, allow)
    return sorted(worlds.values(), key=lambda world: world.size)


def _enumerate_scripts(exercise: Exercise, nodes: int) -> Iterator[list[list[ScriptStep]]]:
    """Yield scripts of up to three operations, each at the next node, by one client or by two.

    A script starts with an update. If only reads reveal the state, it ends with a read.
    """
    update = exercise.update
    if exercise.converges:
        sequences = [[update], [update, update]]
    elif "read" in exercise.needs:
        sequences = [[update, "read"], [update, update, "read"], [update, "read", "read"]]
    else:
        sequences = [[update, update], [update, update, update]]
    for kinds in sequences:
        # Values decrease, so that a solution cannot take the greatest for the latest.
        steps = [
            ScriptStep(f"n{1 + place % nodes}", kind, len(kinds) - place, 0)
            for place, kind in enumerate(kinds)
        ]
        yield [steps]
        if exercise.max_clients > 1 and len(steps) > 1 + ("read" in kinds):
            yield [steps[:1], steps[1:]]
