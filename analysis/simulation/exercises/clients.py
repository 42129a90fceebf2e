"""Clients for the exercises, with the correctness checks for their histories.

Message names have a `Client` prefix, which leaves obvious names such as `Append` free for solutions.
"""

import inspect
import reprlib
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import permutations
from typing import Any, ClassVar

from analysis.simulation.checkers.history import HOLDS, UNKNOWN, Operation, Verdict, Violation
from analysis.simulation.checkers.models import Counter
from analysis.simulation.clients import CHECKS, Client
from analysis.simulation.messages import Add, Read
from server.cluster.node import Node


@dataclass(frozen=True)
class ClientGenerate:
    """A client's request for a new unique ID."""


@dataclass(frozen=True)
class ClientBroadcast:
    """A client's request to broadcast a value to all nodes."""

    value: int


@dataclass(frozen=True)
class ClientAppend:
    """A client's request to append a value to the replicated log."""

    value: int


@dataclass(frozen=True)
class ClientCampaign:
    """A client's request that the receiving node run for leader."""


def _violation(code: Violation | None, reason: str, *operations: Operation) -> Verdict:
    return Verdict(False, reason, tuple(dict.fromkeys(operations)), code, is_minimal=True)


def _expect_int(response: Any) -> int:
    if type(response) is not int:
        raise TypeError(f"a node returned {reprlib.repr(response)}, but the client expects an integer")
    return response


def _expect_int_list(response: Any) -> list[int]:
    if not isinstance(response, list | tuple | set | frozenset):
        raise TypeError(f"a node returned {reprlib.repr(response)}, but the client expects a list of values")
    return [_expect_int(item) for item in response]


def _read_locally(node: Node) -> Any:
    """Return a node's response to a read, without using the network."""
    response = getattr(node, node.endpoints["Read"].method)(Read(), "c1")
    if not inspect.iscoroutine(response):
        return response
    with closing(response):
        try:
            response.send(None)
        except StopIteration as stop:
            return stop.value
        except RuntimeError as error:
            if "event loop" not in str(error):
                raise
    raise TypeError("read must not wait: it has to return what its node has")


class StopAtFailedWriteClient(Client):
    """A register client whose consistency check ignores operations called after the first unacknowledged
    write.
    """

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check the history up to the first unacknowledged write."""
        open_writes = (
            operation.called for operation in history if operation.kind == "write" and not operation.completed
        )
        end = min(open_writes, default=UNKNOWN)
        return super().judge(check, [operation for operation in history if operation.called <= end])


class IdClient(Client):
    """A client that requests IDs and checks that they are unique."""

    duplicate_code: ClassVar[Violation] = Violation.DUPLICATE_ID
    wording: ClassVar[Mapping[str, tuple[str, str]]] = dict.fromkeys(
        CHECKS, ("the ids are unique", "duplicate id")
    )

    async def operate(self) -> None:
        await self.call("generate", ClientGenerate())

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check that all returned IDs are unique."""
        first: dict[Any, Operation] = {}
        for operation in history:
            if operation.completed and first.setdefault(operation.result, operation) is not operation:
                other = first[operation.result]
                reason = (
                    f"{other.describe_call()} and {operation.describe_call()} both returned {other.result!r}"
                )
                return _violation(cls.duplicate_code, reason, other, operation)
        return HOLDS


class ElectionClient(IdClient):
    """A client that asks nodes to become the leader."""

    duplicate_code = Violation.DUPLICATE_TERM
    wording: ClassVar[Mapping[str, tuple[str, str]]] = dict.fromkeys(
        CHECKS, ("the terms are unique and increasing", "invalid term")
    )

    async def operate(self) -> None:
        await self.call("campaign", ClientCampaign(), result=_expect_int)

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check that no election term is won twice, and that an election never wins a lower term than an
        earlier one.
        """
        for first, later in permutations((operation for operation in history if operation.completed), 2):
            if first.returned < later.called and later.result < first.result:
                reason = (
                    f"{later.describe_call()} won term {later.result}, after term {first.result} had been won"
                )
                return _violation(None, reason, first, later)
        return super().judge(check, history)


class ConvergingClient(Client):
    """A client of nodes that accept updates locally and only have to agree in the end."""

    check = "converges"
    wording: ClassVar[Mapping[str, tuple[str, str]]] = {
        **Client.wording,
        "converges": ("the nodes converge", "incorrect state"),
    }

    @classmethod
    def includes(cls, state: Any, updates: Sequence[Operation]) -> bool:
        """Whether a result of `state_of` reflects these updates."""
        raise NotImplementedError


class BroadcastClient(ConvergingClient):
    """A client that broadcasts values and reads the values that a node has received."""

    @classmethod
    def includes(cls, state: Any, updates: Sequence[Operation]) -> bool:
        return {update.argument for update in updates} <= set(state)

    async def operate(self) -> None:
        if self.reads_next():
            await self.call("read", Read(), result=_expect_int_list)
        else:
            value = self.world.next_value()
            await self.call("broadcast", ClientBroadcast(value), argument=value)

    @classmethod
    def state_of(cls, node: Node) -> Any:
        """Return the sorted values that a node has received."""
        return sorted(_expect_int_list(_read_locally(node)))

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check that the nodes hold every acknowledged value, no duplicates, and only values that were
        broadcast.
        """
        sent = {operation.argument: operation for operation in history if operation.kind == "broadcast"}
        final = Operation("", "read", result=states["n1"])
        reads = [operation for operation in history if operation.kind == "read" and operation.completed]
        for read in (*reads, final):
            where, witnesses = (
                ("the final state", [])
                if read is final
                else (f"the result of {read.describe_call()}", [read])
            )
            seen: set[int] = set()
            for value in read.result:
                if value not in sent or sent[value].called > read.returned:
                    return _violation(
                        Violation.UNKNOWN_VALUE,
                        f"{where} contains {value}, which no client had broadcast",
                        *witnesses,
                    )
                if value in seen:
                    return _violation(
                        Violation.DUPLICATE_VALUE, f"{where} contains {value} twice", sent[value], *witnesses
                    )
                seen.add(value)
        for value, operation in sent.items():
            if operation.completed and value not in seen:
                return _violation(
                    Violation.LOST_UPDATE,
                    f"no node has {value} at the end of the run, although its broadcast had completed",
                    operation,
                )
        return HOLDS


class CounterClient(ConvergingClient):
    """A client that adds 1, 2, 3 or the value of its script step, and reads the count."""

    model = Counter()

    @classmethod
    def includes(cls, state: Any, updates: Sequence[Operation]) -> bool:
        # A count does not reveal which additions it contains, so later ones can stand in for missing ones.
        return bool(state >= sum(update.argument for update in updates))

    async def operate(self) -> None:
        if self.reads_next():
            await self.call("read", Read(), result=_expect_int)
        else:
            amount = self.world.next_value() if self.world.settings.script else self.rng.randint(1, 3)
            await self.call("add", Add(amount), argument=amount)

    @classmethod
    def state_of(cls, node: Node) -> Any:
        """Return the counter value that a node would give to a reader."""
        return _expect_int(_read_locally(node))

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check that the final count includes each acknowledged addition once, and other additions at most
        once.
        """
        additions = [operation for operation in history if operation.kind == "add"]
        minimum = sum(operation.argument for operation in additions if operation.completed)
        maximum = sum(operation.argument for operation in additions)
        for node, count in states.items():
            if not minimum <= count <= maximum:
                expected = f"{minimum}" if minimum == maximum else f"{minimum} to {maximum}"
                return _violation(
                    Violation.LOST_UPDATE if count < minimum else Violation.EXCESS_COUNT,
                    f"{node} ends with a count of {count}, but the additions sum to {expected}",
                )
        for read in (operation for operation in history if operation.kind == "read" and operation.completed):
            added = sum(operation.argument for operation in additions if operation.called < read.returned)
            if read.result > added:
                reason = (
                    f"{read.describe_call()} returned {read.result}, but the additions so far sum to {added}"
                )
                return _violation(Violation.EXCESS_COUNT, reason, read)
        return HOLDS


class LogClient(Client):
    """A log client that retries a failed append at another node."""

    async def operate(self) -> None:
        if self.reads_next():
            await self.call("read", Read(), result=_expect_int_list)
        else:
            value = self.world.next_value()
            await self.call("append", ClientAppend(value), argument=value, tries=2, result=_expect_int)

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check that all responses are consistent with a single append-only log.

        The generic checker would try every order of the incomplete appends. Here the responses reveal the
        order.
        """
        appends = {operation.argument: operation for operation in history if operation.kind == "append"}
        lengths: dict[Operation, int] = {}
        entries: dict[tuple[int, int], Operation] = {}
        for operation in (operation for operation in history if operation.completed):
            observed = (
                [*enumerate(operation.result)]
                if operation.kind == "read"
                else [(operation.result, operation.argument)]
            )
            entries = dict.fromkeys(observed, operation) | entries
            lengths[operation] = observed[-1][0] + 1 if observed else 0
            if not (verdict := _check_log_result(operation, appends)):
                return verdict
        for entry, other in permutations(entries, 2):
            if entry[0] == other[0] or entry[1] == other[1]:
                found = sorted((entry, other), key=lambda each: entries[each].returned)
                return _violation(
                    Violation.CONFLICTING_ENTRIES if entry[0] == other[0] else Violation.DUPLICATE_VALUE,
                    ", but ".join(
                        f"{entries[position, value].describe_call()} has {value} at position {position}"
                        for position, value in found
                    ),
                    *(entries[each] for each in found),
                )
        for first, length in lengths.items():
            for later in lengths:
                if first.returned < later.called and lengths[later] < length:
                    reason = (
                        f"{later.describe_call()} returned {_describe_log_result(later)}, although "
                        f"{first.describe_call()} had already returned {_describe_log_result(first)}"
                    )
                    return _violation(Violation.MISSING_ENTRY, reason, first, later)
            for (position, value), witness in entries.items():
                if first.returned < appends[value].called and position < length:
                    reason = (
                        f"{appends[value].describe_call()} got position {position}, although "
                        f"{first.describe_call()} had already returned {_describe_log_result(first)}"
                    )
                    return _violation(None, reason, first, appends[value], witness)
        return HOLDS


def _describe_log_result(operation: Operation) -> str:
    return (
        reprlib.repr(list(operation.result)) if operation.kind == "read" else f"position {operation.result}"
    )


def _check_log_result(operation: Operation, appends: Mapping[int, Operation]) -> Verdict:
    """Check that the appends called so far can account for the result of one operation."""
    started = {value for value, append in appends.items() if append.called < operation.returned}
    if operation.kind != "read":
        if 0 <= operation.result < len(started):
            return HOLDS
        reason = (
            f"{operation.describe_call()} returned position {operation.result}, but positions start at 0 and "
            f"only {len(started)} {'value' if len(started) == 1 else 'values'} had been appended"
        )
        return _violation(Violation.INVALID_POSITION, reason, operation)
    positions: dict[int, int] = {}
    for position, value in enumerate(operation.result):
        if value not in started:
            reason = (
                f"the result of {operation.describe_call()} contains {value}, which no client had appended"
            )
            return _violation(Violation.UNKNOWN_VALUE, reason, operation)
        if positions.setdefault(value, position) != position:
            reason = (
                f"the result of {operation.describe_call()} contains {value} twice, at positions "
                f"{positions[value]} and {position}"
            )
            return _violation(Violation.DUPLICATE_VALUE, reason, appends[value], operation)
    return HOLDS
