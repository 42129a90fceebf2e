"""Operation histories: the calls and returns that clients observed, with their times.

Checkers treat the system as a black box and know nothing about nodes, messages or replicas.
"""

import math
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Any, Protocol

ModelState = Hashable
"""State of a sequential specification. It is hashable so that a search can detect visited states."""

UNKNOWN = math.inf
"""Return time of an operation whose outcome the client does not know."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One client operation.

    Args:
        client: Client ID. A client calls its next operation only after this one returns or times out.
        kind: Operation name in the model, such as `read`, `write` or `add`.
        argument: Must be hashable.
        result: Must be hashable. It is meaningless if the outcome is unknown.
        called: Call time.
        returned: Return time, or `UNKNOWN` if the operation may take effect at any later time or never.
        key: The target object, in a history with several independent objects.
    """

    client: str
    kind: str
    argument: Any = None
    result: Any = None
    called: float = 0.0
    returned: float = UNKNOWN
    key: Hashable = None

    @property
    def completed(self) -> bool:
        """Whether the client knows the outcome."""
        return self.returned != UNKNOWN

    def __str__(self) -> str:
        key_prefix = "" if self.key is None else f"{self.key}: "
        argument = "" if self.argument is None else repr(self.argument)
        call = f"{self.client} {key_prefix}{self.kind}({argument})"
        if not self.completed:
            return f"{call}, from step {format_time(self.called)}, outcome unknown"
        has_result = self.result is not None or self.argument is None
        result = f" -> {self.result!r}" if has_result else ""
        return f"{call}{result}, steps {format_time(self.called)} to {format_time(self.returned)}"

    def describe_call(self) -> str:
        """Return a phrase that identifies the operation in a sentence, such as `c1's write(3) at step 18`."""
        argument = "" if self.argument is None else f"({self.argument!r})"
        key = "" if self.key is None else f" of {self.key!r}"
        return f"{self.client}'s {self.kind}{argument}{key} at step {format_time(self.called)}"


def format_time(steps: float) -> str:
    """Format a time to a tenth of a step."""
    return f"{steps:.1f}".removesuffix(".0")


class Specification(Protocol):
    """A sequential specification, which defines the results of operations that run one at a time."""

    @property
    def initial(self) -> ModelState:
        """The state before the first operation."""

    def apply(self, state: Any, operation: Operation) -> tuple[bool, Any]:
        """Return whether the operation's result is valid in `state`, and the next state.

        The result is ignored if the operation's outcome is unknown.
        """

    def is_read(self, operation: Operation) -> bool:
        """Whether the operation never changes the state."""

    def overwrites(self, operation: Operation) -> bool:
        """Whether the operation's result and the state after it are independent of the state before it."""


class Violation(StrEnum):
    """The kinds of violation that checkers can tell apart."""

    UNKNOWN_VALUE = auto()
    """A result contains a value that no client had submitted."""
    STALE_READ = auto()
    """A read missed a write that had completed."""
    REGRESSED_READ = auto()
    """A read returned an older value than an earlier read."""
    ALTERNATING_READS = auto()
    """Reads disagree on the order of two concurrent writes."""
    DUPLICATE_VALUE = auto()
    DUPLICATE_ID = auto()
    DUPLICATE_TERM = auto()
    MISSING_ENTRY = auto()
    """An operation saw a shorter log than an earlier operation."""
    CONFLICTING_ENTRIES = auto()
    INVALID_POSITION = auto()
    DIVERGED_STATE = auto()
    LOST_UPDATE = auto()
    EXCESS_COUNT = auto()
    UNEXPECTED_SUCCESS = auto()
    UNEXPECTED_REFUSAL = auto()
    MISSING_RESPONSE = auto()


@dataclass(frozen=True, slots=True)
class Verdict:
    """A checker's result.

    Args:
        holds: Whether the history satisfies the consistency model.
        reason: Description of the violation, or an empty string if there is none.
        operations: The conflicting operations. With a `code`, the last one contradicts the one before it.
        code: The kind of violation, or None if the checker cannot tell.
        is_minimal: Whether `operations` are exactly those that show the violation.
    """

    holds: bool
    reason: str = ""
    operations: Sequence[Operation] = field(default=())
    code: Violation | None = None
    is_minimal: bool = False

    def __bool__(self) -> bool:
        return self.holds


HOLDS = Verdict(True)


def split_by_key(history: Iterable[Operation]) -> Iterator[list[Operation]]:
    """Yield a separate history for each object (`Operation.key`), in order of first appearance.

    A history is linearizable exactly when the history of each object is (Herlihy and Wing, "Linearizability:
    A Correctness Condition for Concurrent Objects", ACM TOPLAS 12(3), 1990, section 3: locality).
    """
    parts: dict[Hashable, list[Operation]] = {}
    for operation in history:
        parts.setdefault(operation.key, []).append(operation)
    yield from parts.values()


def freeze(value: Any) -> Hashable:
    """Return a hashable form of a value that preserves equality. For example, a list becomes a tuple.

    Raises:
        TypeError: The value contains an unhashable object other than a list, dict or set.
    """
    if isinstance(value, list | tuple):
        return tuple(map(freeze, value))
    if isinstance(value, dict):
        return frozenset((key, freeze(item)) for key, item in value.items())
    if isinstance(value, set):
        return frozenset(value)
    hash(value)
    return value  # type: ignore[no-any-return]


@dataclass(frozen=True, slots=True)
class OperationChain:
    """A sequence of operations that take effect in order.

    Args:
        after: Index of an earlier chain whose first `count` operations precede this chain.
        count: Number of those preceding operations, which may be 0.
    """

    operations: list[Operation]
    after: int = 0
    count: int = 0


def by_client(history: Iterable[Operation]) -> list[OperationChain]:
    """Split a history into chains, which are sequences of operations that must take effect in order.

    Each client's completed operations form one chain. Each incomplete operation forms its own chain, because
    it follows the client's earlier operations but may also take effect after later ones.
    """
    chains: dict[str, OperationChain] = {}
    unknown: list[tuple[Operation, int]] = []
    for operation in sorted(history, key=lambda operation: operation.called):
        chain = chains.setdefault(operation.client, OperationChain([]))
        if operation.completed:
            chain.operations.append(operation)
        else:
            unknown.append((operation, len(chain.operations)))
    indexes = {client: index for index, client in enumerate(chains)}
    return [
        *chains.values(),
        *(OperationChain([operation], indexes[operation.client], count) for operation, count in unknown),
    ]
