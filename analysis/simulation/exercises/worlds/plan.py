"""Chooses the families of worlds for an exercise, with their order and budgets."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial

from analysis.simulation.exercises import load_exercises
from analysis.simulation.exercises.availability import Need
from analysis.simulation.exercises.worlds import extremes, races, responses, restarts, sides
from analysis.simulation.exercises.worlds.drawer import limit_request_delays
from analysis.simulation.settings import Settings

EVENTS_PER_WEIGHT = 30_000
"""Unit of the families' budgets. It corresponds to about half a second."""


class FixedStage(Enum):
    """A part of the plan that draws nothing."""

    SMALLEST_WORLDS = auto()
    OTHER_SMALL_WORLDS = auto()
    BENCHMARK = auto()
    UNEVEN_LOADS = auto()


@dataclass(frozen=True)
class WorldFamily:
    """A series of random worlds.

    Args:
        draw: Returns the world with a given seed.
        events: Number of simulated events after which the series ends.
        min_runs: Number of runs that take place whatever their events.
    """

    about: str
    draw: Callable[[int], Settings]
    events: int
    min_runs: int
    max_runs: int


def _draw_world(draw: Callable[..., Settings], name: str, *args: object) -> Settings:
    settings = draw(name, *args)
    return settings if load_exercises()[name].faults else limit_request_delays(settings)


def plan_worlds(name: str, file: str, extra_runs: int = 0) -> list[WorldFamily | FixedStage]:
    """Return the stages in which a solution is graded.

    A quick pass over all families comes first, so that most wrong solutions get their verdict at once.

    Args:
        extra_runs: Number of further runs with mixed faults, which follow the regular ones.
    """
    exercise = load_exercises()[name]
    needs = set(map(Need, exercise.needs.values()))
    is_local = exercise.is_local
    has_quorums = exercise.faults and not is_local
    must_recover = has_quorums and Need.UNDISTURBED_MAJORITY not in needs
    every_size = tuple(range(2, exercise.max_nodes + 1))

    def family(
        about: str, draw: Callable[..., Settings], *, applies: bool = True
    ) -> Callable[..., list[WorldFamily]]:
        def create(
            sizes: Sequence[int], *args: int, weight: float = 0, least: int = 10, most: int = sys.maxsize
        ) -> list[WorldFamily]:
            nodes = f"{min(sizes)} to {max(sizes)}" if len(sizes) > 1 else sizes[0]
            events = int(weight * exercise.effort * EVENTS_PER_WEIGHT)
            text = f"{nodes} nodes, {about.format(*args)}"
            bound = partial(_draw_world, draw, name, file, sizes, *args)
            return [WorldFamily(text, bound, events, least, most)] if applies else []

        return create

    mix = "mixed faults" if exercise.faults else "late messages"
    faulty = family(mix + " and up to {} operations", races.draw_faulty_world)
    stalled = family("stalled updates and about {} operations", races.draw_stalled_world, applies=has_quorums)
    overlapping = family(
        "concurrent operations at one node", races.draw_overlapping_world, applies=exercise.max_clients > 1
    )
    shifting = family("majorities that change half-way", races.draw_shifting_world, applies=has_quorums)
    timeouts = family(
        "updates that time out among other operations",
        races.draw_timeout_world,
        applies=has_quorums and exercise.max_clients > 1,
    )
    spreading = family("faults while updates spread", races.draw_spreading_world, applies=exercise.converges)
    in_flight = family(
        "messages that outlast a write", races.draw_in_flight_world, applies=not exercise.faults
    )
    distant = family("two sides that are far apart", sides.draw_distant_world, applies=not exercise.faults)
    lookalike = family(
        "partitioned sides with similar values", sides.draw_lookalike_world, applies=exercise.converges
    )
    stable = family("required responses while nodes are down or cut off", responses.draw_stable_world)
    recovery = family(
        "required responses after failures", responses.draw_recovery_world, applies=must_recover
    )
    crowded = family(
        "up to 20 clients at once", responses.draw_crowded_world, applies=exercise.max_clients > 1
    )
    interrupted = family("restarts during operations", restarts.draw_interrupted_world, applies=has_quorums)
    duplicated = family(
        "duplicates that arrive after a restart", restarts.draw_late_duplicate_world, applies=has_quorums
    )
    outdated = family(
        "responses that arrive after a restart", restarts.draw_late_response_world, applies=has_quorums
    )
    rivals = family(
        "restarts between two rival updates",
        restarts.draw_rival_world,
        applies=has_quorums and exercise.max_clients > 1,
    )
    restarting = family("many restarts between updates", restarts.draw_restarting_world, applies=is_local)
    crash_loop = family("a node in a crash loop", restarts.draw_crash_loop_world, applies=is_local)
    outages = family("outages of up to ten minutes", extremes.draw_long_outage, applies=exercise.converges)
    healing = family(
        "outages that end at any moment", extremes.draw_healing_world, applies=exercise.converges
    )
    waiting = family("long waits", extremes.draw_waiting_world)
    backlog = family(
        "long series of updates", extremes.draw_backlog_world, applies=not is_local or exercise.converges
    )
    lagging = family("majorities that are far behind", extremes.draw_lagging_world, applies=has_quorums)
    wraparound = family("long runs among old messages", extremes.draw_wraparound_world, applies=has_quorums)
    hot_node = family("a long run at one node", extremes.draw_hot_node_world)
    long_runs = family("long runs", extremes.draw_long_run)
    waits, backlogs = 3 * len(extremes.WAIT_SECONDS), 3 * len(extremes.list_backlog_lengths(name))

    return [
        FixedStage.SMALLEST_WORLDS,
        *stable((3, 2), weight=0.3, least=20),
        *overlapping((3, 2), weight=0.6, least=20),
        *faulty((2, 3), 6, weight=0.6),
        *([FixedStage.BENCHMARK] if exercise.budget else []),
        *shifting((3, 5, 3, 7), weight=1),
        *stalled((3,), 8, weight=0.8),
        *timeouts((3,), weight=0.7),
        *spreading((3, 2), weight=0.6),
        *in_flight((3, 4, 3, 2), weight=5),
        *distant(every_size[::-1], least=72),
        *lookalike((2, 3, 2), least=18),
        *stable((4, 5), weight=0.3, least=20),
        *duplicated((2, 3), least=60),
        *interrupted((3,), weight=1),
        *outdated((3, 3, 2, 5), least=80),
        *rivals((3, 3, 2, 5), least=120),
        *stalled((5, 4), 8, weight=0.6),
        *faulty(every_size[2:], 24, weight=0.5),
        *recovery((3, 2, 3), weight=0.6),
        *outages((3, 2), weight=1, least=4),
        *restarting((2,), least=len(restarts.list_restart_points(name))),
        *crash_loop((3,) if exercise.converges else (exercise.max_nodes,), least=12),
        *backlog((2,) if exercise.converges else (3,), weight=3, least=min(backlogs, 21), most=2 * backlogs),
        *lagging((3,), least=backlogs // 3),
        *long_runs((2, 3, exercise.max_nodes, 5), weight=0.5, least=4),
        *waiting((2,) if exercise.converges else (3,), weight=3, least=12, most=2 * waits),
        *healing((2, 2, 3), weight=1.5, most=40),
        *crowded((3, exercise.max_nodes, 2, 5), weight=1, least=8),
        FixedStage.UNEVEN_LOADS,
        FixedStage.OTHER_SMALL_WORLDS,
        *stable(every_size, weight=1, least=20),
        *faulty((3, 2, 3), 16, weight=2),
        *stalled((3,), 14, weight=1),
        *shifting((3, 4, 3, 5, 3, 2), weight=2),
        *timeouts((3, 5, 3, 4, 3, 7), weight=3),
        *spreading((3, 4, 2, 3, 5), weight=4),
        *in_flight(every_size, weight=15),
        *distant(every_size[2:], least=240),
        *recovery((3, 5, 4, 3, 7), weight=1.5),
        *lagging((5, 4), least=4),
        *wraparound((3,), weight=1, least=4),
        *hot_node((2,), least=2 if is_local and not exercise.converges else 1),
        *faulty((4, 5), 16, weight=1.5),
        *stalled((5,), 14, weight=2),
        *backlog((3, 3, 3, 7) if exercise.converges else (3, 3, 3, 5), weight=1, least=12, most=backlogs),
        *shifting((5, 7, 6, 7), weight=3),
        *spreading((7, 6), weight=2),
        *stalled((7, 6), 14, weight=1),
        *(faulty(every_size, 30, least=extra_runs, most=extra_runs) if extra_runs else []),
        FixedStage.BENCHMARK,
    ]
