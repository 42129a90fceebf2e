"""Runs an algorithm through a sequence of trials and reports what each one covered.

A trial is either an exhaustive search of a small world (a few nodes and scripted operations) or a number of
random runs of a larger simulation. `exercise_trials` plans the trials of an exercise. For other algorithms,
`small_world_trials` derives trials from the operations that the clients call.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from enum import Enum
from functools import partial
from itertools import islice
from typing import Any

from analysis.simulation import algorithm as algorithms
from analysis.simulation import exercises, run, script, shrink
from analysis.simulation.algorithm import Algorithm, AlgorithmError
from analysis.simulation.complete.search import ExhaustiveSearch
from analysis.simulation.error_messages import describe_error
from analysis.simulation.exercises import cost
from analysis.simulation.exercises.guesses import guess_cause
from analysis.simulation.exercises.worlds.drawer import base_settings
from analysis.simulation.exercises.worlds.plan import FixedStage, plan_worlds
from analysis.simulation.exercises.worlds.small import MAX_SMALL_WORLD_SIZE, enumerate_small_worlds
from analysis.simulation.parallel import parallel_map
from analysis.simulation.search import format_count
from analysis.simulation.settings import Settings
from analysis.simulation.stdout_redirect import suppress_stdout
from analysis.simulation.trace import TraceEvent
from analysis.simulation.watchdog import CpuTimeoutError, describe_timeout, detect_stall
from analysis.simulation.work_limit import TooMuchWorkError

DEFAULT_EFFORT = 400_000
"""Default limit on the effort of one exhaustive search. It corresponds to a few seconds of CPU time.

Effort counts explored events instead of time, so the verdict is the same on every machine.
"""
SMALL_WORLD_EFFORT = 30_000
"""Effort limit for each of the many small worlds of an exercise."""
MAX_REPEATED_EVENTS = 5000
"""A trial's first run is repeated to detect nondeterminism, unless it has more events than this."""
STATES_PER_REPORT = 20
"""Number of states that an exhaustive search explores between two progress reports."""
WARMUP_SECONDS = 2.5
"""Simulated time for which nodes run before an exhaustive search, for example to elect a leader.

The warm-up is used if operations cannot complete without it, or if the algorithm has `stand_ins`.
"""
MAX_EXTRA_TIMERS = 20
"""Maximum number of timer firings to add to a search if the algorithm needs timers to complete operations."""
NUMBER_WORDS = ("one", "two", "three", "four", "five")
NONDETERMINISM_MESSAGE = (
    "the run cannot be repeated: does the algorithm use a real clock, `random`, `uuid`, or variables that "
    "its nodes share? Take time and random numbers from self.now() and self.rng. Do not depend on "
    "the order of a set, such as those that `asyncio.wait` returns"
)


class TrialGrade(Enum):
    """The grade that a trial gives an algorithm. Each value is also the command's exit status."""

    RIGHT = 0
    WRONG = 1
    FAILS = 2
    """The algorithm raised an error, or the check was inconclusive."""


@dataclass(frozen=True)
class Trial:
    """One test of an algorithm: either an exhaustive search of a script, or a series of random runs.

    Args:
        seeds: Maximum number of random runs, or 0 for an exhaustive search.
        allow: Fault budget of an exhaustive search (see `complete.search.ALLOWED_FAULT_KINDS`).
        about: Description of what the random runs test.
        effort: Effort limit of an exhaustive search, or the number of events after which random runs end.
        calm: Warm-up seconds before an exhaustive search.
        draw: Returns the settings of the random run with a given seed.
        min_seeds: Number of random runs that take place whatever their effort.
        measures_cost: Whether the trial runs `settings` once to measure the solution's cost.
    """

    settings: Settings
    seeds: int = 0
    allow: Sequence[str] = ()
    about: str = ""
    effort: int = DEFAULT_EFFORT
    calm: float = 0
    draw: Callable[[int], Settings] | None = None
    min_seeds: int = 1
    measures_cost: bool = False

    def __str__(self) -> str:
        if self.about:
            return self.about
        phrases = [
            f"{NUMBER_WORDS[count - 1] if count <= len(NUMBER_WORDS) else count} {_pluralize(name, count)}"
            for name, count in (
                script.count_operation_kinds(self.settings.script) + Counter(self.allow)
            ).items()
        ]
        listed = ", ".join([format_count(self.settings.nodes, "node"), *phrases[:-1]])
        after = f" after {self.calm:g} fault-free seconds" if self.calm else ""
        return f"{listed} and {phrases[-1]}{after} ({self.settings.script})"


def _pluralize(name: str, count: int) -> str:
    return name if count == 1 or name.endswith("s") else name + ("es" if name.endswith("sh") else "s")


@dataclass(frozen=True)
class TrialResult:
    """The partial or final result of a trial.

    Args:
        sentence: Describes the coverage, the violation or the error.
        run: Settings that reproduce the violation or error.
        mistake: A guess at the cause, or empty if the run points to none.
        runs: Number of runs that passed.
        complete: Whether the runs exhaust the small world, or None if they were random.
        nodes: The largest number of nodes in a run that passed.
        operations: The largest number of operations in a random run that passed.
        cost: The fields of the measured `cost.Cost`, or None.
        events: Number of events that the trial has simulated.
        missing_success: See `ExhaustiveSearch.missing_success`. It does not affect the grade.
        warnings: Likely mistakes that the runs have shown. They do not affect the grade either.
    """

    grade: TrialGrade
    sentence: str
    run: Settings | None = None
    mistake: str = ""
    runs: int = 0
    complete: bool | None = None
    nodes: int = 0
    operations: int = 0
    cost: dict[str, Any] | None = None
    events: int = 0
    missing_success: str | None = None
    warnings: Sequence[str] = ()


def exercise_trials(name: str, file: str, extra_seeds: int = 0) -> list[Trial]:
    """Return the trials of the exercise `name` for the algorithm in `file`, in order of size.

    Args:
        extra_seeds: Number of further random runs, which follow the regular trials.
    """
    base = base_settings(name, file, 3)
    small = [
        (world.size, Trial(world.settings, allow=world.allow, effort=SMALL_WORLD_EFFORT))
        for world in enumerate_small_worlds(name, file)
    ]
    benchmark = Trial(cost.benchmark_settings(name, file), about="the load is even", measures_cost=True)
    workloads = cost.list_uneven_workloads(name, file) if exercises.load_exercises()[name].budget else []
    fixed = {
        FixedStage.SMALLEST_WORLDS: [trial for size, trial in small if size < MAX_SMALL_WORLD_SIZE],
        FixedStage.OTHER_SMALL_WORLDS: [trial for size, trial in small if size >= MAX_SMALL_WORLD_SIZE],
        FixedStage.BENCHMARK: [benchmark],
        FixedStage.UNEVEN_LOADS: [Trial(load, about=about, measures_cost=True) for about, load in workloads],
    }
    trials: list[Trial] = []
    for stage in plan_worlds(name, file, extra_seeds):
        if isinstance(stage, FixedStage):
            trials += fixed[stage]
        else:
            trials.append(
                Trial(
                    base,
                    stage.max_runs,
                    about=stage.about,
                    effort=stage.events,
                    draw=stage.draw,
                    min_seeds=stage.min_runs,
                )
            )
    return trials


def small_world_trials(settings: Settings, algorithm: Algorithm, effort: int = DEFAULT_EFFORT) -> list[Trial]:
    """Return exhaustive searches of short scripts, with the faults that the algorithm claims to tolerate.

    They use no more nodes and clients than `settings` has. The list is empty if `settings` customizes the run
    in other ways, such as with faults or delays. It is also empty if the algorithm has an `arrange` hook
    without `stand_ins`, because the algorithm may then rely on guarantees that the search does not provide.
    """
    base = Settings(settings.algorithm, settings.nodes, settings.clients, check=settings.check)
    if algorithm.is_seed_only or not settings.clients or replace(settings, steps=base.steps, seed=1) != base:
        return []
    events: list[TraceEvent] = []
    with suppress_stdout():
        probe_settings = replace(base, clients=50, steps=21, check="none")
        run.simulate(probe_settings, algorithm=algorithm, record=False, listener=events.append)
    first = {event["client"]: event["name"] for event in reversed(events) if event["e"] == "invoke"}
    kinds = [kind for kind, _ in Counter(first.values()).most_common()]
    reads = [kind for kind in kinds if kind in algorithm.client.reads]
    nodes, hazards = min(settings.nodes, 3), algorithm.hazards
    a, b, c = (f"n{1 + place % nodes}" for place in range(3))
    separator = "/" if settings.clients > 1 else ","
    timer = ["timer"] * (hazards.any_timing and not algorithm.stand_ins)  # Their timers add too many states.
    crash = ["crash"] * bool(hazards.draws.crashes and (hazards.draws.apart is None or algorithm.stand_ins))
    default_faults = timer * (2 if run.resolve_check(settings, algorithm) == "converges" else 0)
    worlds: list[tuple[str, list[str]]] = []
    for update in (kind for kind in kinds if kind not in reads):
        for read in reads or kinds:
            worlds += [
                (f"{a}:{update}{separator}{b}:{read},{c}:{read}", default_faults),
                (f"{a}:{update}{separator}{b}:{update},{c}:{read}", default_faults),
                (
                    f"{a}:{update},{b}:{read}",
                    (default_faults or timer) + crash + ["duplicate"] * hazards.duplicate,
                ),
            ]
    return [
        Trial(replace(base, nodes=nodes, clients=text.count("/") + 1, script=text), 0, allow, effort=effort)
        for text, allow in worlds
    ]


def iter_trial_results(trials: Sequence[Trial], processes: int | None = None) -> Iterator[TrialResult]:
    """Yield each trial's result, stopping after the first that does not pass.

    Args:
        processes: Pool size. None uses one process per core, and 1 runs in this process.
    """
    for result in parallel_map(_run_to_completion, trials, 1 if len(trials) <= 1 else processes):
        yield result
        if result.grade is not TrialGrade.RIGHT:
            return


def _run_to_completion(trial: Trial) -> TrialResult:
    path = trial.settings.algorithm
    try:
        with suppress_stdout():
            *_, last = run_trial(trial, algorithms.load_algorithm(path))
    except CpuTimeoutError as error:  # The code at the top level of the file does not return.
        return TrialResult(TrialGrade.FAILS, describe_timeout(error, path))
    except run.SIMULATION_ERRORS as error:
        return TrialResult(TrialGrade.FAILS, str(error))
    return last


def run_trial(trial: Trial, algorithm: Algorithm) -> Generator[TrialResult, None, None]:
    """Run a trial, yielding intermediate results. The last result is final.

    Raises:
        AlgorithmError: See `run.simulate`, whose other exceptions also propagate.
    """
    algorithm = exercises.apply_exercise(trial.settings, algorithm)
    if trial.settings.exercise and algorithm.missing_methods:  # Exercises require every method.
        raise AlgorithmError(next(iter(algorithm.missing_methods.values())))
    meter = algorithm.meter
    meter.reset(is_limited=bool(trial.settings.exercise))
    try:
        for result in _dispatch_trial(trial, algorithm):
            yield replace(result, events=meter.events)
    except CpuTimeoutError as error:
        yield TrialResult(TrialGrade.FAILS, describe_timeout(error, algorithm.path), events=meter.events)
    except TooMuchWorkError as error:
        yield TrialResult(TrialGrade.FAILS, str(error), events=meter.events)
    except SystemExit as error:
        raise AlgorithmError(f"{algorithm.path}, {describe_error(error, algorithm.path)}") from None


def _dispatch_trial(trial: Trial, algorithm: Algorithm) -> Iterator[TrialResult]:
    if algorithm.stand_ins:  # The stand-ins need time to bring the nodes up.
        trial = replace(trial, calm=WARMUP_SECONDS)
    if trial.measures_cost:
        yield _run_cost_trial(trial, algorithm)
    elif trial.draw is not None:
        yield from _run_random_trial(trial, trial.draw, algorithm)
    else:
        yield from _run_exhaustive_trial(trial, algorithm)


def _run_random_trial(
    trial: Trial, draw: Callable[[int], Settings], algorithm: Algorithm
) -> Iterator[TrialResult]:
    effort = nodes = operations = 0
    warnings: Sequence[str] = ()
    for seed in range(1, trial.seeds + 1):
        settings = draw(seed)
        simulate = partial(run.simulate, settings, algorithm=algorithm, record=False, explain=False)
        outcome = simulate()
        is_violation = outcome.verdict.holds is False
        if (is_violation or (seed == 1 and outcome.events < MAX_REPEATED_EVENTS)) and outcome != simulate():
            yield TrialResult(TrialGrade.FAILS, NONDETERMINISM_MESSAGE)
            return
        if is_violation:
            outcome = shrink.simplify_generated_run(outcome, algorithm)
        if problem := _find_problem(trial, outcome, algorithm):
            yield problem
            return
        effort += shrink.estimate_effort(outcome)
        nodes, operations = max(nodes, settings.nodes), max(operations, len(outcome.history) + outcome.failed)
        sentence = f"right in {format_count(seed, 'random run')} of {trial}"
        warnings = warnings or outcome.warnings
        yield TrialResult(
            TrialGrade.RIGHT, sentence, runs=seed, nodes=nodes, operations=operations, warnings=warnings
        )
        if effort >= trial.effort and seed >= trial.min_seeds:
            return


def _run_cost_trial(trial: Trial, algorithm: Algorithm) -> TrialResult:
    outcome = run.simulate(trial.settings, algorithm=algorithm, record=False, explain=False)
    if problem := _find_problem(trial, outcome, algorithm):
        return problem
    measured = cost.measure_cost(trial.settings, algorithm)
    budget = exercises.load_exercises()[str(trial.settings.exercise)].budget
    if budget is None or measured.fits(budget):
        return TrialResult(TrialGrade.RIGHT, f"it takes {measured}", cost=asdict(measured))
    limits = f"{budget['messages']:g} messages and {budget['seconds']:g} s"
    sentence = f"over budget: it takes {measured} when {trial.about}, but the limits are {limits}"
    return TrialResult(TrialGrade.WRONG, sentence, cost=asdict(measured))


def _run_exhaustive_trial(trial: Trial, algorithm: Algorithm) -> Iterator[TrialResult]:
    exhaustive = ExhaustiveSearch(trial.settings, algorithm, tuple(trial.allow), trial.calm)
    efforts, effort = exhaustive.explore(), 0

    def partial_result(template: str, *, is_complete: bool) -> TrialResult:
        template = template.format(f"{format_count(exhaustive.runs, 'run')} of {trial}")
        template += "" if exhaustive.has_answered_all else "; none of them completes all operations"
        return TrialResult(
            TrialGrade.RIGHT,
            template,
            runs=exhaustive.runs,
            complete=is_complete and exhaustive.has_answered_all,
            nodes=trial.settings.nodes,
            missing_success=exhaustive.missing_success,
            warnings=tuple(exhaustive.transitions.warnings.values()),
        )

    with closing(exhaustive.transitions):
        while True:
            with detect_stall(lambda: (exhaustive.runs, exhaustive.transitions.event_count)):
                new_efforts = list(islice(efforts, STATES_PER_REPORT))
            if exhaustive.transitions.changed_by_nodes():
                yield TrialResult(TrialGrade.FAILS, NONDETERMINISM_MESSAGE)
                return
            effort = max(new_efforts, default=effort)
            if len(new_efforts) < STATES_PER_REPORT:
                break
            yield partial_result(
                f"right in the first {{}}: complete up to {exhaustive.depth} events only", is_complete=False
            )
            if effort >= trial.effort:
                return
    needs_timers = algorithm.node.timers and not exhaustive.has_answered_all
    tolerates_timers = algorithm.hazards.any_timing or trial.settings.exercise
    if exhaustive.counterexample is not None:
        outcome = run.simulate(exhaustive.counterexample, algorithm=algorithm, record=False, explain=False)
        yield _find_problem(trial, outcome, algorithm) or TrialResult(
            TrialGrade.FAILS, NONDETERMINISM_MESSAGE
        )
    elif needs_timers and not trial.calm and not trial.settings.exercise:
        yield from _run_exhaustive_trial(replace(trial, calm=WARMUP_SECONDS), algorithm)
    elif needs_timers and tolerates_timers and trial.allow.count("timer") < MAX_EXTRA_TIMERS:
        longer = replace(trial, allow=(*trial.allow, "timer"), effort=trial.effort - effort)
        yield from _run_exhaustive_trial(longer, algorithm)
    else:
        yield partial_result("right in all {}", is_complete=True)


def summarize_results(results: Sequence[TrialResult]) -> str:
    """Summarize in one line what the trials covered, or why the last one did not pass."""
    return _describe_grade(results) + describe_warnings(results)


def describe_warnings(results: Sequence[TrialResult]) -> str:
    """Return the end of a summary, with the warnings of the last trial that had any."""
    warnings = next((result.warnings for result in reversed(results) if result.warnings), ())
    return "".join(f". Warning: {text}" for text in warnings)


def _describe_grade(results: Sequence[TrialResult]) -> str:
    last = results[-1]
    if last.grade is not TrialGrade.RIGHT:
        return last.sentence + (f". A guess at the cause: {last.mistake}" if last.mistake else "")
    parts = []
    for is_complete, template in ((True, "all {} of {}"), (False, "the first {} of {}")):
        if runs := [result.runs for result in results if result.complete is is_complete]:
            parts.append(
                template.format(format_count(sum(runs), "run"), format_count(len(runs), "small world"))
            )
    if drawn := [result for result in results if result.complete is None and result.runs]:
        parts.append(
            f"{format_count(sum(result.runs for result in drawn), 'random run')} with up to "
            f"{max(result.nodes for result in drawn)} nodes and "
            f"{format_count(max(result.operations for result in drawn), 'operation')}"
        )
    return f"right in {', and in '.join(parts)}" + (f"; {last.sentence}" if last.cost else "")


def _find_problem(trial: Trial, outcome: run.SimulationOutcome, algorithm: Algorithm) -> TrialResult | None:
    """Return a failing result if the run had an error, a violation or an inconclusive check, or else None.

    An inconclusive check is ignored if it only lacks completed operations, which faults may have blocked.
    """
    problem = partial(TrialResult, run=outcome.settings, warnings=outcome.warnings)

    if outcome.errors:
        return problem(TrialGrade.FAILS, outcome.errors[0].partition(", ")[2])
    if outcome.verdict.holds is False:
        settings = outcome.settings
        if not settings.exercise:
            return problem(TrialGrade.WRONG, f"wrong in a run of {trial}")
        size = format_count(len(outcome.history) + outcome.failed, "operation")
        sentence = f"wrong in a run with {settings.nodes} nodes and {size}; {outcome.verdict.sentence}"
        guess = guess_cause(outcome, algorithm)
        return problem(TrialGrade.WRONG, sentence, mistake=guess.hint if guess else "")
    if outcome.verdict.is_empty:
        return None
    if outcome.verdict.holds is None and any(operation.completed for operation in outcome.history.values()):
        return problem(TrialGrade.FAILS, outcome.verdict.sentence)
    return None
