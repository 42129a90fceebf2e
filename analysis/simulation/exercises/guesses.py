"""Guesses the cause of a violation. A guess states a fact of the failing run, and asks about the solution.

If no fact points to a cause, there is no guess, because a wrong one costs a student more time than none.
"""

from enum import Enum, auto
from itertools import pairwise
from typing import NamedTuple

from analysis.simulation import run
from analysis.simulation.algorithm import Algorithm
from analysis.simulation.checkers.history import Operation, Violation, format_time
from analysis.simulation.exercises import Exercise, load_exercises
from analysis.simulation.exercises.availability import Need
from analysis.simulation.exercises.clients import ConvergingClient
from analysis.simulation.exercises.evidence import MissingUpdate, RunEvidence
from analysis.simulation.settings import STEPS_PER_SECOND
from analysis.simulation.watchdog import CpuTimeoutError
from server.cluster.surroundings import Kind

LONG_RUN_OPERATIONS = 25
"""A run that still has this many operations after it was simplified points to a limit in the solution."""
SILENCE_SECONDS = 10
"""Time without messages at the end of a run after which gossip counts as stopped."""


class Cause(Enum):
    """A kind of mistake in a solution."""

    NEEDS_TOO_MANY_NODES = auto()
    WAITS_TOO_LONG = auto()
    ACCEPTS_A_MINORITY = auto()
    SIZE_LIMIT = auto()
    ZERO_VALUE = auto()
    LOST_ATTRIBUTE = auto()
    CLOCK_COMPARISON = auto()
    CHANGE_DURING_AWAIT = auto()
    EARLY_ACKNOWLEDGMENT = auto()
    MISSING_WRITE_BACK = auto()
    OVERWRITTEN_VALUE = auto()
    IGNORED_VALUE = auto()
    SHARED_READ = auto()
    OUTDATED_RESPONSE = auto()
    EQUAL_VERSIONS = auto()
    APPLIED_TWICE = auto()
    NEVER_SENT = auto()
    NO_RETRANSMISSION = auto()
    EARLY_END_OF_RETRANSMISSION = auto()
    NO_RETRANSMISSION_AFTER_RESTART = auto()
    RETRANSMISSION_LIMIT = auto()
    UNBOUNDED_BACKOFF = auto()
    STOPPED_GOSSIP = auto()
    INCOMPLETE_GOSSIP = auto()
    REPEATED_AT_ONE_NODE = auto()
    REPEATED_ACROSS_NODES = auto()


class Guess(NamedTuple):
    """A likely cause, and the hint that describes it to the student."""

    cause: Cause
    hint: str


def guess_cause(outcome: run.SimulationOutcome, algorithm: Algorithm) -> Guess | None:
    """Return the likely cause of the violation in a simplified run of an exercise, or None."""
    try:
        return _guess_from_evidence(outcome, RunEvidence(outcome, algorithm))
    except (CpuTimeoutError, *run.SIMULATION_ERRORS):  # The verdict stands without a guess.
        return None


def _guess_from_evidence(outcome: run.SimulationOutcome, evidence: RunEvidence) -> Guess | None:
    exercise = load_exercises()[str(outcome.settings.exercise)]
    if outcome.verdict.check == "available":
        return _guess_from_race(evidence) or _guess_from_response(outcome.verdict.code, exercise)
    if (count := len(outcome.history)) >= LONG_RUN_OPERATIONS:
        return _guess_from_race(evidence) or _guess_from_length(count, outcome.verdict.code)
    if guess := _guess_from_variations(evidence) or _guess_from_race(evidence):
        return guess
    if exercise.converges:
        return _guess_from_gossip(outcome.verdict.code, evidence, exercise)
    verdict = exercise.client_class.judge(outcome.verdict.check, list(outcome.history.values()))
    match verdict.code, verdict.operations:
        case ((Violation.DUPLICATE_ID | Violation.DUPLICATE_TERM), [first, second]):
            return _guess_from_repetition(verdict.code, evidence.find_node(first), evidence.find_node(second))
        case ((Violation.STALE_READ | Violation.REGRESSED_READ), [*_, earlier, read]):
            return _guess_from_register(evidence, exercise, earlier, read)
        case ((Violation.MISSING_ENTRY | Violation.CONFLICTING_ENTRIES), [earlier, later]):
            return _guess_from_log(evidence, earlier, later)
        case Violation.ALTERNATING_READS, [first, second, *_]:
            return Guess(
                Cause.EQUAL_VERSIONS,
                f"The reads disagree on whether {first.argument} or {second.argument} is newer. Can two "
                "writes get the same version, or can a read return a value before a majority has stored it?",
            )
        case Violation.INVALID_POSITION, _:
            return Guess(
                Cause.APPLIED_TWICE, "Can a repeated append be stored twice, or do positions start at 1?"
            )
        case Violation.DUPLICATE_VALUE, _:
            return Guess(
                Cause.APPLIED_TWICE,
                "One append took effect twice. Does the solution recognize every repeated append, whatever "
                "its position and however late it arrives?",
            )
    return None


def _guess_from_response(code: Violation | None, exercise: Exercise) -> Guess | None:
    if code is Violation.UNEXPECTED_SUCCESS:
        return Guess(
            Cause.ACCEPTS_A_MINORITY,
            "Does every operation wait for more than half of the nodes, and count each of them once? Unlike "
            "`quorum`, `wait_any` and `wait_all` also return when responses are missing.",
        )
    if set(exercise.needs.values()) == {Need.ITSELF.value}:
        return Guess(
            Cause.NEEDS_TOO_MANY_NODES, "Does the operation wait for anything? It must not need another node."
        )
    if code is Violation.UNEXPECTED_REFUSAL:
        return Guess(
            Cause.NEEDS_TOO_MANY_NODES,
            "Does the operation need more nodes than the task allows, or a particular node? Can something "
            "that happened earlier make it fail?",
        )
    if code is Violation.MISSING_RESPONSE:
        return Guess(Cause.WAITS_TOO_LONG, "Can the operation keep waiting or retrying without a time limit?")
    return None


def _guess_from_length(count: int, code: Violation | None) -> Guess:
    question = (
        "Can the parts of an id run into each other, as 1 and 11 do with 11 and 1, or can a range run out?"
        if code is Violation.DUPLICATE_ID
        else "Does the solution assume that a number stays small, or remember only the latest values?"
    )
    return Guess(
        Cause.SIZE_LIMIT, f"The violation appeared only in a run of {count:,} operations. {question}"
    )


def _guess_from_variations(evidence: RunEvidence) -> Guess | None:
    """Return a cause whose removal makes the run pass."""
    if evidence.depends_on_zero():
        return Guess(
            Cause.ZERO_VALUE,
            "The same run passes without the value 0. Does the solution confuse 0 with no value, for example "
            "in an `if` or a sum?",
        )
    if evidence.depends_on_clocks():
        return Guess(
            Cause.CLOCK_COMPARISON,
            "The same run passes if all clocks show the same time. Does the solution rely on `self.now()`?",
        )
    if names := evidence.find_lost_attributes():
        attributes = " and ".join(f"`self.{name}`" for name in names[:3])
        return Guess(
            Cause.LOST_ATTRIBUTE,
            f"A restart reset {attributes}, and the same run passes if attributes survive. Is everything "
            "that a restarted node needs in `self.storage`?",
        )
    return None


def _guess_from_race(evidence: RunEvidence) -> Guess | None:
    if (access := evidence.find_race()) is None:
        return None
    if access.is_write:
        use = "overwrote that change"
        question = "Is the new value based on what was read before the `await`?"
    else:
        use = "read the changed value"
        question = "Should the earlier value be kept in a local variable?"
    return Guess(
        Cause.CHANGE_DURING_AWAIT,
        f"At {access.node}, `{access.variable}` changed during an `await`, and line {access.line} then "
        f"{use}. A node handles other operations and messages while a method waits. {question}",
    )


def _guess_from_gossip(code: Violation | None, evidence: RunEvidence, exercise: Exercise) -> Guess | None:
    if code in (Violation.EXCESS_COUNT, Violation.DUPLICATE_VALUE):
        return Guess(Cause.APPLIED_TWICE, "Can an update count twice if it arrives again, or by two routes?")
    if code not in (Violation.DIVERGED_STATE, Violation.LOST_UPDATE):
        return None
    if not exercise.has_distinct_values and (decrease := evidence.find_decrease()):
        node, before, after = decrease
        return Guess(
            Cause.OVERWRITTEN_VALUE,
            f"{node} replaced a stored {before} with {after}. Can a late message overwrite a newer sum?",
        )
    if code is Violation.LOST_UPDATE:
        return None
    client = exercise.client_class
    assert issubclass(client, ConvergingClient)  # noqa: S101 - for the type checker
    missing = evidence.find_missing_update(client, by_value=exercise.has_distinct_values)
    if missing and (guess := _guess_from_attempts(missing)):
        return guess
    if silent := evidence.find_silent_nodes(SILENCE_SECONDS * STEPS_PER_SECOND):
        return Guess(
            Cause.STOPPED_GOSSIP,
            f"In the last {SILENCE_SECONDS} seconds, no message was sent to {', '.join(silent)}. Can a node "
            "stop sending, or pause for long, while another still lacks an update?",
        )
    return Guess(
        Cause.INCOMPLETE_GOSSIP,
        "The nodes exchanged messages until the end. Can an update be left out or ignored because it seems "
        "old or already known, or can it take too long to reach every node?",
    )


def _guess_from_attempts(missing: MissingUpdate) -> Guess | None:
    """Guess why the retransmission of an update ended before a node had it."""
    if missing.is_received:
        return None
    node, update = missing.node, f"{missing.update.kind}({missing.update.argument})"
    times = sorted({attempt["t"] / STEPS_PER_SECOND for attempt in missing.attempts})
    gaps = [later - earlier for earlier, later in pairwise(times)]
    silence = missing.silence / STEPS_PER_SECOND
    if gaps and gaps[-1] >= max(SILENCE_SECONDS, 1.5 * gaps[0]):
        return Guess(
            Cause.UNBOUNDED_BACKOFF,
            f"The pauses between the attempts to send {update} to {node} grew from {gaps[0]:.3g} to "
            f"{gaps[-1]:.3g} seconds. Is the backoff capped well below the twenty seconds of the task?",
        )
    if silence < SILENCE_SECONDS:
        return None
    if missing.restart:
        return Guess(
            Cause.NO_RETRANSMISSION_AFTER_RESTART,
            f"{missing.restart['node']} restarted at step {format_time(missing.restart['t'])}, and has not "
            f"sent {update} to {node} since. A crash ends all tasks, and only timers start again. Does a "
            "restarted node resume sending?",
        )
    if not times:
        return Guess(
            Cause.NEVER_SENT,
            f"No node tried to send {update} to {node}. Does every update have a route to every node, and "
            "is it passed on soon enough?",
        )
    if len(times) > 2:
        return Guess(
            Cause.RETRANSMISSION_LIMIT,
            f"The nodes sent {update} to {node} {len(missing.attempts):,} times within {sum(gaps):.3g} s "
            "without reaching it, and then stopped. Is there a limit on the attempts, or on their time? An "
            "outage can last ten minutes.",
        )
    if missing.responders:
        return Guess(
            Cause.EARLY_END_OF_RETRANSMISSION,
            f"{missing.responders[0]} acknowledged {update}, but it never reached {node}. Does the solution "
            "keep sending until that very node responds? Another node's response or a timeout is not enough.",
        )
    if gaps:
        return None
    if missing.attempts[-1]["kind"] == Kind.REQUEST.value:
        question = "Does the solution send it again after a timeout, or treat a timeout like a response?"
    else:
        question = "Only a response shows that a message has arrived. Does anything send it again?"
    return Guess(Cause.NO_RETRANSMISSION, f"The only attempt to send {update} to {node} was lost. {question}")


def _guess_from_repetition(code: Violation | None, node: str, other: str) -> Guess:
    is_id = code is Violation.DUPLICATE_ID
    if node == other:
        question = (
            "Does an id identify the call? A clock can show the same time twice, and random numbers repeat."
            if is_id
            else "Can two campaigns of one node get votes for the same term, or can the term change while a "
            "campaign waits?"
        )
        return Guess(Cause.REPEATED_AT_ONE_NODE, f"Both results came from {node}. {question}")
    question = (
        "Does an id identify its node, in a cluster of any size? Clocks and small random numbers do not."
        if is_id
        else "Does a winner have votes from a majority for exactly the term that it returns, and does each "
        "node, including the candidate, vote only once in a term?"
    )
    return Guess(Cause.REPEATED_ACROSS_NODES, f"The results came from {node} and {other}. {question}")


def _guess_from_register(
    evidence: RunEvidence, exercise: Exercise, earlier: Operation, read: Operation
) -> Guess | None:
    """Guess why `read` missed the value that `earlier` had written or returned."""
    write = _find_update(evidence, earlier.result) if earlier.kind == "read" else earlier
    node = evidence.find_node(read)
    if read.result is not None and (guess := _guess_from_overwrite(evidence, write, read.result)):
        return guess
    if not exercise.faults:  # Without faults, a solution needs no quorum.
        if node in evidence.find_holders(write, earlier):
            return None
        if node in evidence.find_receivers(write, write):
            return _describe_ignored_value({node}, write)
        return Guess(
            Cause.EARLY_ACKNOWLEDGMENT,
            f"When the write returned, {node} had not stored {write.argument}. Does a write wait for every "
            "copy that a read may use? `send` does not wait, and no `sleep` is long enough.",
        )
    if guess := _guess_from_replication(evidence, write, earlier):
        return guess
    for other in evidence.history.values():
        is_pending = other.kind == "read" and other.called < read.called < other.returned
        if is_pending and other.result == read.result and evidence.find_node(other) == node:
            return Guess(
                Cause.SHARED_READ,
                f"An earlier read was still in progress at {node}, and returned the same value. Can a read "
                "use responses that were requested before it started?",
            )
    if earlier is write:
        return Guess(
            Cause.OUTDATED_RESPONSE,
            "Does a read choose the newest of current responses from a majority, and does a later write "
            "always get a greater version?",
        )
    return None


def _guess_from_log(evidence: RunEvidence, earlier: Operation, later: Operation) -> Guess | None:
    """Guess why two operations saw logs that do not extend each other."""
    newest = [
        (_find_update(evidence, operation.result[-1]) if operation.kind == "read" else operation, operation)
        for operation in (earlier, later)
        if operation.kind != "read" or operation.result
    ]
    for append, _ in newest:
        if guess := _guess_from_overwrite(evidence, append):
            return guess
    return _guess_from_replication(evidence, *newest[0]) if newest else None


def _guess_from_overwrite(evidence: RunEvidence, update: Operation, older: int | None = None) -> Guess | None:
    if (store := evidence.find_overwrite(update, older)) is None:
        return None
    fact = f"{store['node']} had stored {update.argument}, but at step {format_time(store['t'])} it"
    return Guess(
        Cause.OVERWRITTEN_VALUE,
        f"{fact} dropped that value. Can a node's log become shorter, or an entry change?"
        if older is None
        else f"{fact} replaced that value with the older {older}. Can an old copy overwrite a newer one?",
    )


def _guess_from_replication(evidence: RunEvidence, update: Operation, witness: Operation) -> Guess | None:
    """Return a guess if `witness` returned before a majority had stored the value of `update`."""
    holders, nodes = evidence.find_holders(update, witness), evidence.settings.nodes
    if len(holders) > nodes // 2:
        return None
    receivers = evidence.find_receivers(update, witness)
    if len(holders | receivers) > nodes // 2:
        return _describe_ignored_value(receivers - holders, update)
    stored = f"only {len(holders)}" if holders else "none"
    call = witness.describe_call()
    fact = f"When {call} returned, {stored} of the {nodes} nodes had stored {update.argument}."
    if witness.kind == "read":
        return Guess(
            Cause.MISSING_WRITE_BACK,
            f"{fact} Does every read make sure that a majority has stored its result before it returns?",
        )
    return Guess(
        Cause.EARLY_ACKNOWLEDGMENT,
        f"{fact} Does every {witness.kind}, including a repeated one, wait until a majority of distinct "
        "nodes has stored it?",
    )


def _describe_ignored_value(nodes: set[str], update: Operation) -> Guess:
    return Guess(
        Cause.IGNORED_VALUE,
        f"{min(nodes)} received {update.argument} but did not store it. Does a later {update.kind} always "
        "count as newer than what a node already has?",
    )


def _find_update(evidence: RunEvidence, value: int) -> Operation:
    return next(op for op in evidence.history.values() if op.kind != "read" and op.argument == value)
