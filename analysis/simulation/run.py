"""Runs one simulation and returns its trace, operation history and verdict."""

import math
import textwrap
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Any

from analysis.simulation import algorithm as algorithms
from analysis.simulation import exercises
from analysis.simulation.algorithm import Algorithm, AlgorithmError
from analysis.simulation.checkers import convergence
from analysis.simulation.checkers.history import HOLDS, Operation, Verdict, Violation
from analysis.simulation.checkers.linearizability import TooManyConfigurationsError
from analysis.simulation.counterexample import find_concurrent_operations, minimize_counterexample
from analysis.simulation.error_messages import describe_error
from analysis.simulation.exercises.availability import check_availability
from analysis.simulation.loop import SimulationStuckError
from analysis.simulation.network import TooManyMessagesError
from analysis.simulation.ordered_world import OrderedWorld
from analysis.simulation.settings import Settings
from analysis.simulation.trace import TraceEvent, TraceRecorder, TraceTooLongError, to_json_value
from analysis.simulation.watchdog import detect_stall
from analysis.simulation.work_limit import TooMuchWorkError
from analysis.simulation.world import World

SIMULATION_ERRORS = (
    AlgorithmError,
    SimulationStuckError,
    TooManyMessagesError,
    TooMuchWorkError,
    TraceTooLongError,
)
"""The exceptions from `simulate` that are shown to the user as a message instead of a traceback."""
MAX_REASON_CHARS = 300
READ_AFTER_UPDATE = "read after an update"
"""How a verdict names the operations of `list_reads_after_update`."""


@dataclass(frozen=True)
class CheckResult:
    """The result of a consistency check.

    Args:
        check: Name of the check.
        holds: Whether the check passed, or None if it was inconclusive.
        sentence: Human-readable summary.
        operations: Numbers of the conflicting operations.
        code: The kind of violation, if the checker can tell.
        is_empty: Whether the check is inconclusive only because too few operations have completed.
            Faults can cause that in a correct algorithm.
    """

    check: str
    holds: bool | None
    sentence: str
    operations: tuple[int, ...] = ()
    code: Violation | None = None
    is_empty: bool = False


@dataclass(frozen=True)
class SimulationOutcome:
    """The outcome of a run.

    Args:
        trace: Trace lines, or an empty list if recording was off.
        history: Operations by number, excluding failed ones.
        messages: Number of messages sent.
        lost: Number of messages lost.
        failed: Number of operations that had no effect.
        faults: The injected faults, as command-line options.
        errors: Messages of the errors raised by node and client code.
        events: Number of scheduled events, which measures the work that the run took.
        warnings: Likely mistakes in the algorithm that do not affect the verdict.
    """

    settings: Settings
    trace: list[str]
    history: dict[int, Operation]
    verdict: CheckResult
    messages: int
    lost: int
    failed: int
    faults: list[str]
    errors: list[str]
    events: int = 0
    warnings: tuple[str, ...] = ()


def simulate(
    settings: Settings,
    *,
    algorithm: Algorithm | None = None,
    record: bool = True,
    explain: bool = True,
    listener: Callable[[TraceEvent], None] | None = None,
) -> SimulationOutcome:
    """Run a simulation in a new world.

    Args:
        algorithm: The algorithm, or None to load the one named in the settings.
        record: Whether to keep the trace. Searches are faster without it.
        explain: Whether to minimize the set of conflicting operations.
        listener: Called with each trace event.

    Raises:
        AlgorithmError: The algorithm cannot be loaded, or it raises `SystemExit`.
        SimulationStuckError: A node keeps running without letting time advance.
        TooManyMessagesError: Too many messages are in flight.
        TooMuchWorkError: The algorithm exceeds the limit of its `meter`.
        TraceTooLongError: The trace exceeds its size limit.
        CpuTimeoutError: A node's code does not return.
    """
    loaded = algorithms.load_algorithm(settings.algorithm) if algorithm is None else algorithm
    recorder = TraceRecorder(listener, keep=record, detailed=record) if record or listener else None
    world = create_world(settings, loaded, recorder)
    check = resolve_check(settings, world.algorithm)
    try:
        with detect_stall(world.loop.progress):
            world.start()
            if settings.exercise and check != "converges":
                world.run_until_clients_finish(settings.steps)
            else:
                world.run_until(settings.steps)
            if check == "converges":
                world.settle(settings.settle)
        verdict = check_world(world, check, explain=explain)
        if recorder is not None:
            recorder.add(
                {
                    "t": round(world.now, 6),
                    "e": "verdict",
                    "check": verdict.check,
                    "holds": verdict.holds,
                    "sentence": verdict.sentence,
                    "operations": list(verdict.operations),
                }
            )
        history = dict(sorted(list_operations(world)))
        lines = recorder.lines if recorder is not None else []
        return SimulationOutcome(
            settings,
            lines,
            history,
            verdict,
            world.network.sent,
            world.network.lost,
            world.failed,
            [f"{fault.option} {fault}" for fault in world.schedule()],
            list(world.errors),
            world.loop.progress()[1],
            tuple(world.warnings.values()),
        )
    except SystemExit as error:  # Its exit status would otherwise be mistaken for a verdict.
        raise AlgorithmError(f"{loaded.path}, {describe_error(error, loaded.path)}") from None
    finally:
        world.close()


def create_world(settings: Settings, algorithm: Algorithm, recorder: TraceRecorder | None) -> World:
    """Return an `OrderedWorld` if the settings specify an event order, and a plain `World` otherwise."""
    world_class = OrderedWorld if settings.order else World
    return world_class(settings, exercises.apply_exercise(settings, algorithm), recorder)


def resolve_check(settings: Settings, algorithm: Algorithm) -> str:
    """Return the name of the consistency check to run: the configured one, or the algorithm's default."""
    return settings.check or algorithm.client.check


def list_operations(world: World) -> list[tuple[int, Operation]]:
    """Return all operations so far with their numbers, including pending ones."""
    return [*world.history, *world.in_progress()]


def check_world(world: World, check: str, *, explain: bool = True) -> CheckResult:
    """Run the named consistency check on the operations that the world's clients have called so far.

    With `explain`, a violation is reduced to a small set of conflicting operations.
    """
    numbered = list_operations(world)
    if check == "none":
        return CheckResult(check, None, "nothing is checked")
    if world.missing_method_error:
        return CheckResult(check, None, world.missing_method_error)
    if not world.errors and not (responses := check_responses(world)):
        return CheckResult("available", False, responses.reason, code=responses.code)
    try:
        verdict = _run_check(world, check, [operation for _, operation in numbered])
    except (TooManyConfigurationsError, ValueError) as error:
        return CheckResult(check, None, f"the check is inconclusive: {error}")
    if world.errors and (verdict or world.settings.exercise):
        return CheckResult(check, None, "the algorithm raised an error, so the check is inconclusive")
    if verdict and (shared := world.changed_by_nodes()):
        return CheckResult(
            check,
            None,
            f"the nodes share the variable {' and '.join(shared)}, so the check is inconclusive: "
            "keep values in self.storage, or in attributes of self",
        )
    if verdict and check != "converges" and (missing := _find_missing_success(world)):
        sentence = f"no {missing} has completed, so the check is inconclusive{_describe_successes(world)}"
        return CheckResult(check, None, sentence, is_empty=True)

    client = world.algorithm.client
    passed, failed = client.wording.get(check, (check, f"not {check}"))
    if verdict:
        return CheckResult(check, True, f"{passed}: no violation{_describe_successes(world)}")

    involved = tuple(sorted(number for number, operation in numbered if operation in verdict.operations))
    if explain and not verdict.is_minimal:
        involved = minimize_counterexample(
            dict(numbered), verdict, client.reads, partial(client.judge, check)
        )
    if explain and world.settings.exercise and check != "converges":
        involved = tuple(sorted({*involved, *find_concurrent_operations(dict(numbered), involved)}))
    sentence = f"{failed}: {textwrap.shorten(verdict.reason, MAX_REASON_CHARS)}"
    return CheckResult(check, False, sentence, involved, verdict.code)


def _count_successes(world: World) -> Counter[str]:
    return Counter(operation.kind for _, operation in world.history if operation.completed)


def _find_missing_success(world: World) -> str | None:
    completed, reads = _count_successes(world), set(world.algorithm.client.reads)
    missing = name_missing_success(
        called=set(world.calls),
        completed=set(completed),
        unknown={operation.kind for _, operation in world.history if not operation.completed},
        reads=reads,
    )
    if missing:
        return missing

    # Reads of the initial value succeed even in an algorithm that can never return a written one.
    ended = [*(operation for _, operation in world.history), *world.unanswered]
    later_reads = list_reads_after_update(ended, reads)
    if later_reads and not any(read.completed for read in later_reads):
        return READ_AFTER_UPDATE
    return None


def list_reads_after_update(history: Collection[Operation], reads: Collection[str]) -> list[Operation]:
    """Return the reads that were called once an update had completed. `reads` has their kinds."""
    updated_at = min((entry.returned for entry in history if entry.kind not in reads), default=math.inf)
    return [entry for entry in history if entry.kind in reads and entry.called >= updated_at]


def name_missing_success(
    *, called: set[str], completed: set[str], unknown: set[str], reads: set[str]
) -> str | None:
    """Name the operations whose failure leaves nothing to check, or return None.

    A history without reads is always consistent, and so is one in which nothing is ever written. Each
    argument is a set of operation kinds, and `unknown` has those with an unknown outcome.

    A run needs no reads if it tries none, and no updates if it tries none or all certainly had no effect.
    """
    if not completed:
        return "operation"

    tried_reads = reads & called
    if tried_reads and not completed & reads:
        return " or ".join(sorted(tried_reads))

    # The history omits updates that certainly had no effect, so a read-only node need not handle any.
    failed_updates = unknown - reads
    if failed_updates and not completed - reads:
        return " or ".join(sorted(failed_updates))
    return None


def _describe_successes(world: World) -> str:
    """Return the end of a verdict, such as ` (completed: read 0 of 7, write 5 of 6)`."""
    completed = _count_successes(world)
    counts = [f"{kind} {completed[kind]:,} of {calls:,}" for kind, calls in sorted(world.calls.items())]
    return f" (completed: {', '.join(counts)})" if counts else ""


def check_responses(world: World) -> Verdict:
    """Check that the operations so far got the responses that `Settings.answered` requires."""
    settings = world.settings
    if not settings.answered:
        return HOLDS
    if settings.exercise:
        exercise = exercises.load_exercises()[settings.exercise]
        return check_availability(
            world.requests, settings, world.schedule(), exercise.needs, must_refuse=exercise.must_refuse
        )
    if world.unanswered:
        call = world.unanswered[0].describe_call()
        return Verdict(False, f"{call} was refused or timed out, although every operation must succeed")
    return HOLDS


def _run_check(world: World, check: str, history: list[Operation]) -> Verdict:
    if check == "converges":
        try:
            node_states = collect_states(world)
        except Exception as error:
            world.report("world", "state", error)
            return HOLDS  # The reported error makes the check inconclusive.
        return convergence.check(node_states) and world.algorithm.client.judge_end(history, node_states)
    return world.algorithm.client.judge(check, history)


def collect_states(world: World) -> dict[str, Any]:
    """Return each node's state by node ID. For a crashed node, the state is its storage."""
    node_states = {}
    for id in world.nodes[: world.settings.nodes]:
        machine = world.machines[id]
        node_states[id] = (
            world.algorithm.client.state_of(machine.node) if machine.node else to_json_value(machine.stored)
        )
    return node_states
