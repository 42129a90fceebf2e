"""Checks causal consistency and the four session guarantees for registers with unique written values.

An operation causally precedes another if the same client called it earlier, if the other reads its value, or
by transitivity. A history is causally consistent if and only if it contains none of four bad patterns
(Bouajjani, Enea, Guerraoui and Hamza, "On Verifying Causal Consistency", POPL 2017, section 5):

- a cycle in the causal order,
- a read of a value that was never written,
- a read of the initial value that causally follows a write of the key, unless a deletion explains it,
- a read of a value that was overwritten in the read's causal past.

A violation also names the session guarantee that it breaks (Terry et al., "Session Guarantees for Weakly
Consistent Replicated Data", PDIS 1994): read your writes, monotonic reads, monotonic writes, or writes follow
reads.
"""

from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from analysis.simulation.checkers.history import HOLDS, Operation, Verdict, by_client

WRITE_KINDS = ("write", "delete")


@dataclass(eq=False, slots=True)
class _CausalEvent:
    """An operation and its position in the causal order."""

    operation: Operation
    chain: int
    """Index of the operation's chain, which is one client's sequence of operations (see `by_client`)."""
    position: int
    """Index of the operation within its chain."""
    clock: tuple[int, ...] = ()
    """Vector clock: the number of operations of each chain in the causal past, including this one."""
    previous: "_CausalEvent | None" = None
    """The same client's previous operation."""
    source: "_CausalEvent | None" = None
    """The write whose value this read returns."""

    def precedes(self, other: "_CausalEvent") -> bool:
        return self is not other and other.clock[self.chain] > self.position


def check(history: Iterable[Operation], initial: Any = None) -> Verdict:
    """Check that a history of reads and writes is causally consistent.

    Incomplete reads are ignored. An incomplete write counts only if its value was read.

    Args:
        history: `read`, `write` and `delete` operations in any order. A deletion writes the initial value.
        initial: The value of each key before the first write.

    Raises:
        ValueError: A value is written twice to one key, or an operation is neither a read nor a write.
    """
    events = _build_events(history)
    verdict = _find_sources(events, initial)
    if not verdict:
        return verdict
    cyclic = _assign_vector_clocks(events)
    if cyclic:
        return Verdict(False, "the operations depend on each other in a cycle", tuple(cyclic))
    return _find_overwritten(events)


def check_final(history: Iterable[Operation], final: Mapping[Hashable, Any], initial: Any = None) -> Verdict:
    """Check that the final state has lost no acknowledged write.

    Each key's final value must come from a write that no acknowledged write has causally overwritten.

    Args:
        history: A causally consistent history.
        final: The final value of each key.
        initial: The value of each key before the first write.
    """
    events = _build_events(history)
    verdict = _find_sources(events, initial)
    if not verdict:
        return verdict
    _assign_vector_clocks(events)
    updates: dict[Hashable, list[_CausalEvent]] = defaultdict(list)
    for event in (event for sequence in events for event in sequence if event.operation.kind in WRITE_KINDS):
        updates[event.operation.key].append(event)
    for key, key_writes in updates.items():
        value = final.get(key, initial)
        sources = [event for event in key_writes if _written_value(event, initial) == value]
        acknowledged = [event for event in key_writes if event.operation.completed]
        if not sources and value != initial:
            return Verdict(False, f"nobody wrote {value!r}, which is the value of {key!r} in the end")
        lost = [event for event in acknowledged if all(source.precedes(event) for source in sources)]
        if lost:
            reason = f"{lost[0].operation.describe_call()} was lost: the final value is {value!r}"
            return Verdict(False, reason, tuple(event.operation for event in (*sources, lost[0])))
    return HOLDS


def _written_value(write: _CausalEvent, initial: Any) -> Any:
    return write.operation.argument if write.operation.kind == "write" else initial


def _build_events(history: Iterable[Operation]) -> list[list[_CausalEvent]]:
    """Return the events of each client's chain, omitting incomplete reads, which constrain nothing."""
    chains = by_client(
        operation for operation in history if operation.kind in WRITE_KINDS or operation.completed
    )
    events = [
        [
            _CausalEvent(operation, chain_index, position)
            for position, operation in enumerate(chain.operations)
        ]
        for chain_index, chain in enumerate(chains)
    ]
    for chain, sequence in zip(chains, events, strict=True):
        for earlier, event in pairwise(sequence):
            event.previous = earlier
        if chain.count:
            sequence[0].previous = events[chain.after][chain.count - 1]
    return events


def _find_sources(events: list[list[_CausalEvent]], initial: Any) -> Verdict:
    """Set each read's `source` to the write that it observed.

    Return a violation if nobody wrote the value read.
    """
    writes: dict[tuple[Hashable, Any], _CausalEvent] = {}
    for event in (event for sequence in events for event in sequence):
        operation = event.operation
        if operation.kind not in ("read", *WRITE_KINDS):
            raise ValueError(f"{operation.kind!r} is neither a read nor a write")
        if operation.kind == "write":
            name = (operation.key, operation.argument)
            if name in writes:
                raise ValueError(f"{operation.argument!r} is written twice to {operation.key!r}")
            writes[name] = event
    for event in (event for sequence in events for event in sequence):
        operation = event.operation
        if operation.kind == "read" and operation.result != initial:
            event.source = writes.get((operation.key, operation.result))
            if event.source is None:
                reason = f"{operation.describe_call()} returned {operation.result!r}, which nobody wrote"
                return Verdict(False, reason, (operation,))
    return HOLDS


def _assign_vector_clocks(events: list[list[_CausalEvent]]) -> list[Operation]:
    """Assign a vector clock to each event, in causal order.

    Return the operations that get no clock because they are in, or depend on, a causal cycle.
    """
    followers: dict[_CausalEvent, list[_CausalEvent]] = defaultdict(list)
    missing: dict[_CausalEvent, int] = {}
    for sequence in events:
        for event in sequence:
            predecessors = [
                predecessor for predecessor in (event.previous, event.source) if predecessor is not None
            ]
            missing[event] = len(predecessors)
            for other in predecessors:
                followers[other].append(event)
    ready = deque(event for event, count in missing.items() if count == 0)
    while ready:
        event = ready.popleft()
        del missing[event]
        event.clock = _compute_vector_clock(event, events)
        for other in followers[event]:
            missing[other] -= 1
            if missing[other] == 0:
                ready.append(other)
    return [event.operation for event in missing]


def _compute_vector_clock(event: _CausalEvent, events: list[list[_CausalEvent]]) -> tuple[int, ...]:
    clock = [0] * len(events)
    for other in (event.previous, event.source):
        if other is not None:
            clock = [max(pair) for pair in zip(clock, other.clock, strict=True)]
    clock[event.chain] = event.position + 1
    return tuple(clock)


def _find_overwritten(events: list[list[_CausalEvent]]) -> Verdict:
    """Check that no read returns a value that was already overwritten in the read's causal past."""
    written: dict[tuple[int, Hashable], list[_CausalEvent]] = defaultdict(list)
    deletions: dict[Hashable, list[_CausalEvent]] = defaultdict(list)
    for sequence in events:
        for event in sequence:
            if event.operation.kind in WRITE_KINDS:
                written[event.chain, event.operation.key].append(event)
            if event.operation.kind == "delete":
                deletions[event.operation.key].append(event)
    positions = {name: [event.position for event in sequence] for name, sequence in written.items()}
    for read in (event for sequence in events for event in sequence if event.operation.kind == "read"):
        visible_writes = []
        for chain in range(len(events)):
            name = (chain, read.operation.key)
            if count := bisect_right(positions.get(name, []), read.clock[chain] - 1):
                visible_writes.append(written[name][count - 1])
        if (
            latest := _find_overwriting_write(read, visible_writes, deletions[read.operation.key])
        ) is not None:
            return _describe_violation(read, latest)
    return HOLDS


def _find_overwriting_write(
    read: _CausalEvent, visible_writes: list[_CausalEvent], deletions: list[_CausalEvent]
) -> _CausalEvent | None:
    """Return a visible write that overwrites the value read, or None if there is none.

    A read of the initial value is explained by any deletion that neither follows the read nor is overwritten
    by a visible write.

    Args:
        visible_writes: The last write of each chain that causally precedes the read.
        deletions: All deletions of the key.
    """
    if read.source is not None:
        return next((write for write in visible_writes if read.source.precedes(write)), None)
    writes = [write for write in visible_writes if write.operation.kind != "delete"]
    if not writes or any(
        not read.precedes(deletion) and not any(deletion.precedes(write) for write in visible_writes)
        for deletion in deletions
    ):
        return None
    return writes[0]


def _describe_violation(read: _CausalEvent, latest: _CausalEvent) -> Verdict:
    source = read.source
    if latest.operation.client == read.operation.client:
        guarantee = "read your writes"
    elif source is not None and source.operation.client == latest.operation.client:
        guarantee = "monotonic writes"
    else:
        guarantee = "monotonic reads, or writes follow reads"
    involved = [event.operation for event in (source, latest, read) if event is not None]
    return Verdict(
        False,
        f"{read.operation.describe_call()} returned {read.operation.result!r}, which "
        f"{latest.operation.describe_call()} had overwritten ({guarantee})",
        tuple(involved),
    )
