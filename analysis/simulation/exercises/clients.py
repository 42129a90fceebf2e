"""The clients of the exercises, with the rules that their histories have to keep.

The names of their messages leave the obvious ones, such as `Append`, to those who write solutions.
"""

import inspect
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import permutations
from typing import Any

from analysis.simulation.checkers.history import HOLDS, UNKNOWN, Operation, Verdict
from analysis.simulation.checkers.models import Counter
from analysis.simulation.clients import Client
from analysis.simulation.messages import Add, Read
from server.cluster.node import Node


@dataclass(frozen=True)
class ClientGenerate:
    """Asks for a new id."""


@dataclass(frozen=True)
class ClientBroadcast:
    """Asks a node to spread a value."""

    value: int


@dataclass(frozen=True)
class ClientAppend:
    """Asks a node to append a value to the log."""

    value: int


@dataclass(frozen=True)
class ClientCampaign:
    """Asks a node to become the leader."""


def _wrong(reason: str, *operations: Operation) -> Verdict:
    return Verdict(False, reason, operations)


def _whole(answer: Any) -> int:
    if type(answer) is not int:
        raise TypeError(f"a node answers {answer!r}, and the client expects a whole number")
    return answer


def _values(answer: Any) -> list[int]:
    if not isinstance(answer, list | tuple | set | frozenset):
        raise TypeError(f"a node answers {answer!r}, and the client expects a list of values")
    return [_whole(each) for each in answer]


def _read_now(node: Node) -> Any:
    """Return what a node answers to a read, without any message."""
    answer = getattr(node, node.endpoints["Read"].method)(Read(), "c1")
    if not inspect.iscoroutine(answer):
        return answer
    with closing(answer):
        try:
            answer.send(None)
        except StopIteration as end:
            return end.value
        except RuntimeError as error:
            if "event loop" not in str(error):
                raise
    raise TypeError("read has to answer from what its node has, and must not wait")


class LenientClient(Client):
    """A client of a register that expects nothing any more after a write without an answer."""

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check the history up to such a write."""
        open_writes = (each.called for each in history if each.kind == "write" and not each.completed)
        end = min(open_writes, default=UNKNOWN)
        return super().judge(check, [each for each in history if each.called <= end])


class IdClient(Client):
    """A client that asks for ids."""

    async def operate(self) -> None:
        """Ask for an id."""
        await self.call("generate", ClientGenerate())

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check that all answers differ."""
        first: dict[Any, Operation] = {}
        for each in history:
            if each.completed and first.setdefault(each.result, each) is not each:
                return _wrong(f"{each.result!r} is given twice", first[each.result], each)
        return HOLDS


class ElectionClient(IdClient):
    """A client that asks nodes to become the leader."""

    async def operate(self) -> None:
        """Ask a node."""
        await self.call("campaign", ClientCampaign(), result=_whole)

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check that each term is won once, and that later terms are greater."""
        for first, later in permutations((each for each in history if each.completed), 2):
            if first.returned < later.called and later.result < first.result:
                return _wrong(f"term {later.result} is won after term {first.result}", first, later)
        return super().judge(check, history)


class BroadcastClient(Client):
    """A client that broadcasts values, and reads those of a node."""

    check = "converges"

    async def operate(self) -> None:
        """Broadcast or read."""
        if self.reads_next():
            await self.call("read", Read(), result=_values)
        else:
            value = self.world.next_value()
            await self.call("broadcast", ClientBroadcast(value), argument=value)

    @classmethod
    def state_of(cls, node: Node) -> Any:
        """The values that a node has."""
        return sorted(_values(_read_now(node)))

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check that the nodes have each acknowledged value once, and none that nobody has sent."""
        sent = {each.argument: each for each in history if each.kind == "broadcast"}
        held = states["n1"]
        for value, each in sent.items():
            if not each.completed <= held.count(value) <= 1:
                return _wrong(f"the nodes have {value} {held.count(value)} times in the end", each)
        invented = set(held) - set(sent)
        return _wrong(f"nobody has broadcast {min(invented)}") if invented else HOLDS


class CounterClient(Client):
    """A client that adds 1, 2 or 3, and reads the count."""

    model = Counter()
    check = "converges"

    async def operate(self) -> None:
        """Add or read."""
        if self.reads_next():
            await self.call("read", Read())
        else:
            amount = self.rng.randint(1, 3)
            await self.call("add", Add(amount), argument=amount)

    @classmethod
    def state_of(cls, node: Node) -> Any:
        """The count of a node."""
        return _whole(_read_now(node))

    @classmethod
    def judge_end(cls, history: Sequence[Operation], states: Mapping[str, Any]) -> Verdict:
        """Check that each addition with an answer counts once, and each other one at most once."""
        additions = [operation for operation in history if operation.kind == "add"]
        least = sum(operation.argument for operation in additions if operation.completed)
        most = sum(operation.argument for operation in additions)
        for node, count in states.items():
            if not least <= count <= most:
                expected = f"{least}" if least == most else f"{least} to {most}"
                return _wrong(f"{node} counts {count} in the end, and {expected} were added")
        return HOLDS


class LogClient(Client):
    """A client of a log. Without an answer it appends its value again, at another node."""

    async def operate(self) -> None:
        """Append or read."""
        if self.reads_next():
            await self.call("read", Read(), result=_values)
        else:
            value = self.world.next_value()
            await self.call("append", ClientAppend(value), argument=value, tries=2, result=_whole)

    @classmethod
    def judge(cls, check: str, history: Sequence[Operation]) -> Verdict:
        """Check that all answers are of one log that only grows.

        The general check would try each order of the appends without an answer. Here the answers tell it.
        """
        appends = {each.argument: each for each in history if each.kind == "append"}
        lengths: dict[Operation, int] = {}
        entries: dict[tuple[int, int], Operation] = {}
        for each in (each for each in history if each.completed):
            shown = [*enumerate(each.result)] if each.kind == "read" else [(each.result, each.argument)]
            entries = dict.fromkeys(shown, each) | entries
            lengths[each] = shown[-1][0] + 1 if shown else 0
            begun = {value for value, append in appends.items() if append.called < each.returned}
            if not all(value in begun and 0 <= position < len(begun) for position, value in shown):
                return _wrong("the log has an entry that nobody has appended, or one twice", each)
        for one, other in permutations(entries, 2):
            if one[0] == other[0] or one[1] == other[1]:
                reason = f"position {one[0]} has {one[1]}, and position {other[0]} has {other[1]}"
                return _wrong(reason, entries[one], entries[other])
        for first, length in lengths.items():
            for later in lengths:
                if first.returned < later.called and lengths[later] < length:
                    return _wrong("the log has become shorter", first, later)
            for (position, value), witness in entries.items():
                if first.returned < appends[value].called and position < length:
                    return _wrong(f"{value} was not put at the end", first, witness)
        return HOLDS
