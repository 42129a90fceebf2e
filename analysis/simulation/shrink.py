"""Shrinks a failing run to one with fewer operations, faults, clients and nodes.

Changing the settings changes the random choices, so each candidate is tried with several seeds. The result is
a real run, not an edited history.
"""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

from analysis.simulation import algorithm as algorithms
from analysis.simulation import exercises, faults
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.run import SIMULATION_ERRORS, SimulationOutcome, simulate
from analysis.simulation.script import format_script, parse_script
from analysis.simulation.search import materialize_faults
from analysis.simulation.settings import Settings
from analysis.simulation.stdout_redirect import suppress_stdout
from analysis.simulation.watchdog import CpuTimeoutError, limit_cpu_time

MAX_RUNS = 3000
"""Default maximum number of simulations to run while shrinking."""
SEEDS_PER_CANDIDATE = 30
"""Number of seeds to try with each smaller configuration."""
CPU_LIMIT_FACTOR, MIN_CPU_LIMIT_SECONDS = 5.0, 5.0
"""A candidate run may use `CPU_LIMIT_FACTOR` times the original run's CPU time, or the minimum if greater.

The limit is needed because an algorithm may loop forever when it has too few nodes.
"""
MAX_INITIAL_OPERATIONS = 4
"""Shrinking first tries short runs without faults. They have at most this many operations per client."""
FAULT_FREE_SEEDS = 150
"""Number of seeds for each of the short, fault-free runs that shrinking tries first."""
FINAL_PASS_SEEDS = 300
"""Number of seeds to try on the smallest failing configuration, in search of a shorter history."""
SIMPLIFY_EVENTS, SIMPLIFY_SEEDS = 25_000, 8
"""The events that simplifying a generated run may simulate, and the seeds that it tries per candidate."""
RUN_SETUP_EVENTS, OPERATION_EVENTS = 40, 4
"""The work of creating a world, and of recording and checking an operation, expressed in events."""


@dataclass(frozen=True)
class ShrinkResult:
    """The result of shrinking.

    Args:
        outcome: The smallest failing run found, with its trace and conflicting operations.
        runs: Number of runs tried.
    """

    outcome: SimulationOutcome
    runs: int


class NothingToShrinkError(Exception):
    """The run that was to be shrunk does not violate its consistency check."""


def shrink(
    settings: Settings, *, algorithm: Algorithm | None = None, max_runs: int = MAX_RUNS
) -> ShrinkResult:
    """Search for a smaller run that still fails its check, using at most `max_runs` simulations.

    If `algorithm` is None, the algorithm named in the settings is loaded.

    Raises:
        NothingToShrinkError: The original run does not fail its check.
    """
    if algorithm is None:
        with suppress_stdout():
            algorithm = algorithms.load_algorithm(settings.algorithm)
    return _Shrinker(settings, algorithm, max_runs).run()


def measure_run(outcome: SimulationOutcome) -> tuple[int, ...]:
    """Return a run's size as a sort key: operations, faults, nonzero fault rates, clients and nodes."""
    settings = outcome.settings
    fault_rates = sum(
        1 for rate in (settings.loss, settings.duplicate, settings.reorder, settings.late) if rate
    )
    called = len(outcome.history) + outcome.failed
    return called, len(settings.faults), fault_rates, settings.clients, settings.nodes


def estimate_effort(outcome: SimulationOutcome) -> int:
    """Return the work that a run took, in events. Unlike CPU time, it is the same on every machine."""
    return outcome.events + RUN_SETUP_EVENTS + OPERATION_EVENTS * (len(outcome.history) + outcome.failed)


def simplify_generated_run(outcome: SimulationOutcome, algorithm: Algorithm) -> SimulationOutcome:
    """Remove faults and operations from a failing run of an exercise while the same check still fails.

    Unlike `shrink`, this keeps the workload's script and has a budget of events, so it is deterministic and
    takes about a second.
    """
    remaining = SIMPLIFY_EVENTS
    for seeds in (1, SIMPLIFY_SEEDS):
        position = 0
        candidates = _simpler_settings(outcome.settings)
        while remaining > 0 and (simpler := next(candidates, None)):
            for seed in (outcome.settings.seed, *range(1, seeds)):
                candidate = replace(simpler, seed=seed)
                result = simulate(candidate, algorithm=algorithm, record=False, explain=False)
                remaining -= estimate_effort(result)
                if result.verdict.holds is False and result.verdict.check == outcome.verdict.check:
                    outcome = result
                    candidates = islice(_simpler_settings(outcome.settings), position, None)
                    break
                if remaining <= 0:
                    break
            else:
                position += 1
    return outcome


def _simpler_settings(settings: Settings) -> Iterator[Settings]:
    """Yield variants of a generated run with one ingredient less, the most significant first."""
    kinds = dict.fromkeys(type(fault) for fault in settings.faults)
    for kind in kinds:
        yield from _keep_faults(settings, [fault for fault in settings.faults if type(fault) is not kind])
    without_rates = (
        replace(settings, duplicate=0.0),
        replace(settings, loss=0.0),
        replace(settings, late=0.0, lateness=Settings.lateness, late_alike=False, late_one_way=False),
    )
    yield from (candidate for candidate in without_rates if candidate != settings)
    if settings.script:
        clients = list(parse_script(settings.script).values())
        halves = [(place, slice(len(steps) // 2, None)) for place, steps in enumerate(clients)]
        singles = [
            (place, slice(step, step + 1))
            for place, steps in enumerate(clients)
            for step in reversed(range(len(steps)))
        ]
        for place, removed in (*halves, *singles):
            shorter = [list(steps) for steps in clients]
            del shorter[place][removed]
            if script := format_script(shorter):
                yield replace(settings, script=script, clients=script.count("/") + 1)
    elif settings.operations and settings.operations > 1:
        yield replace(settings, operations=settings.operations // 2)
    for place in range(len(settings.faults) if len(settings.faults) > len(kinds) else 0):
        yield from _keep_faults(settings, settings.faults[:place] + settings.faults[place + 1 :])


def _keep_faults(settings: Settings, kept: Sequence[faults.Fault]) -> Iterator[Settings]:
    """Yield the settings with only the `kept` faults, unless the exercise does not permit that run."""
    kinds = {type(fault) for fault in kept}
    # Where no request to a running node may time out, only a node that is about to crash has slow links.
    may_time_out = not settings.exercise or exercises.load_exercises()[settings.exercise].faults
    if may_time_out or faults.SlowLinkFault not in kinds or faults.CrashFault in kinds:
        yield replace(settings, faults=tuple(kept))


class WorldTooSmallError(Exception):
    """The algorithm hangs or fails to run, presumably because the world has too few nodes."""


class _Shrinker:
    def __init__(self, settings: Settings, algorithm: Algorithm, max_runs: int) -> None:
        self._algorithm = algorithm
        self._initial_settings = materialize_faults(settings, algorithm)
        self._remaining = max_runs
        self._max_runs = max_runs
        self._cpu_limit = math.inf
        """CPU limit per run, in seconds."""

    def run(self) -> ShrinkResult:
        started_at = time.process_time()
        first = self._run_for_violation(self._initial_settings)
        if first is None:
            raise NothingToShrinkError(
                f"the check of seed {self._initial_settings.seed} does not fail. "
                "If it did before, the run cannot be "
                "repeated: does the algorithm use a real clock, `random`, the order of a set, or variables "
                "that its nodes share?"
            )
        if self._initial_settings.script:  # A script fixes operations and nodes.
            return ShrinkResult(simulate(self._initial_settings, algorithm=self._algorithm), 1)
        self._cpu_limit = max(CPU_LIMIT_FACTOR * (time.process_time() - started_at), MIN_CPU_LIMIT_SECONDS)
        best = self._try_without_faults(first) or self._simplify(self._truncate(first), SEEDS_PER_CANDIDATE)
        best = self._simplify(self._minimize_operations(best), FINAL_PASS_SEEDS)
        return ShrinkResult(
            simulate(best.settings, algorithm=self._algorithm), self._max_runs - self._remaining
        )

    def _try_without_faults(self, first: SimulationOutcome) -> SimulationOutcome | None:
        """Look for a violation in short runs without faults. Return the failing run, or None."""
        fault_free = replace(first.settings, faults=(), loss=0.0, duplicate=0.0, reorder=0.0, late=0.0)
        for operations in range(1, 1 + MAX_INITIAL_OPERATIONS):
            steps = min(fault_free.steps, 200 * operations)
            violation = self._try_seeds(
                replace(fault_free, operations=operations, steps=steps), FAULT_FREE_SEEDS, first
            )
            if violation is not None:
                return self._truncate(violation)
        return None

    def _simplify(self, best: SimulationOutcome, seeds: int) -> SimulationOutcome:
        """Remove faults, fault rates, clients and nodes for as long as some seed still fails."""
        improved = True
        while improved and self._remaining > 0:
            improved = False
            for smaller in _smaller_settings(best.settings):
                violation = self._try_seeds(smaller, seeds, best)
                if violation is not None:
                    best, improved = self._truncate(violation), True
                    break
        return best

    def _run_for_violation(self, settings: Settings) -> SimulationOutcome | None:
        """Run a simulation and return its outcome if the check fails, or else None.

        Raises:
            WorldTooSmallError: The algorithm cannot run in this world.
        """
        self._remaining -= 1
        try:
            with limit_cpu_time(self._cpu_limit), suppress_stdout():
                outcome = simulate(settings, algorithm=self._algorithm, record=False, explain=False)
        except (CpuTimeoutError, *SIMULATION_ERRORS) as error:
            raise WorldTooSmallError from error
        return outcome if outcome.verdict.holds is False else None

    def _try_seeds(self, settings: Settings, seeds: int, best: SimulationOutcome) -> SimulationOutcome | None:
        """Try up to `seeds` seeds. Return the first failing run smaller than `best`, or None."""
        for seed in (settings.seed, *range(1, seeds)):
            if self._remaining <= 0:
                return None
            try:
                violation = self._run_for_violation(replace(settings, seed=seed))
            except WorldTooSmallError:
                return None  # Other seeds would take as long.
            if violation is not None and measure_run(violation) < measure_run(best):
                return violation
        return None

    def _truncate(self, outcome: SimulationOutcome) -> SimulationOutcome:
        """Find by binary search the earliest end time at which the check fails, and return that run."""
        ends = sorted(
            {int(operation.returned) + 1 for operation in outcome.history.values() if operation.completed}
            | {int(operation.called) + 1 for operation in outcome.history.values()}
        )
        ends = [end for end in ends if end < outcome.settings.steps]
        low, high = 0, len(ends)
        while low < high and self._remaining > 0:
            middle = (low + high) // 2
            violation = self._run_for_violation(replace(outcome.settings, steps=ends[middle]))
            if violation is None:
                low = middle + 1
            else:
                outcome, high = violation, middle
        return outcome

    def _minimize_operations(self, best: SimulationOutcome) -> SimulationOutcome:
        """Look for a failing run with fewer operations than `best` by limiting each client and varying the
        seed.
        """
        for limit in range(1, 1 + max(measure_run(best)[0] // max(best.settings.clients, 1), 1)):
            settings = replace(best.settings, operations=limit)
            violation = self._try_seeds(settings, FINAL_PASS_SEEDS, best)
            if violation is not None:
                best = self._truncate(violation)
                break
        for _ in range(10):
            violation = self._try_seeds(best.settings, FINAL_PASS_SEEDS, best)
            if violation is None:
                break
            best = self._truncate(violation)
        return best


def _smaller_settings(settings: Settings) -> Iterator[Settings]:
    """Yield variants of the settings with fewer faults, a fault rate of zero, one client less or one node
    less.
    """
    for remaining in _fault_subsets(settings.faults):
        yield replace(settings, faults=remaining)
    candidates = (
        replace(settings, loss=0.0),
        replace(settings, duplicate=0.0),
        replace(settings, reorder=0.0),
        replace(settings, late=0.0),
    )
    yield from (candidate for candidate in candidates if candidate != settings)
    if settings.clients > 1:
        yield replace(settings, clients=settings.clients - 1)
    if settings.nodes > 1:
        yield _remove_last_node(settings)


def _fault_subsets(schedule: Sequence[faults.Fault]) -> Iterator[tuple[faults.Fault, ...]]:
    """Yield copies of the fault list with one slice removed. The slice size halves from all faults to one."""
    step = len(schedule)
    while step:
        for start in range(0, len(schedule), step):
            yield (*schedule[:start], *schedule[start + step :])
        step //= 2


def _remove_last_node(settings: Settings) -> Settings:
    """Return the settings without the last node and the faults that refer to it."""
    removed = f"n{settings.nodes}"
    remaining = tuple(fault for fault in settings.faults if removed not in faults.affected_ids(fault))
    return replace(settings, nodes=settings.nodes - 1, faults=remaining)
