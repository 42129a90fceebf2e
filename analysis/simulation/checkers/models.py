"""Sequential specifications of a register, a counter, a queue, a lock and seat bookings.

A key-value map needs no model of its own: the checkers treat each key as a separate register.
"""

from typing import Any

from analysis.simulation.checkers.history import Operation


class Model:
    """Base class of sequential specifications.

    Subclasses must define `initial` and `apply`. Overriding `is_read` and `overwrites` only speeds up the
    checkers.
    """

    def is_read(self, operation: Operation) -> bool:
        """Whether the operation never changes the state."""
        return operation.kind == "read"

    def overwrites(self, operation: Operation) -> bool:
        """Whether the state after the operation is independent of the state before it."""
        return False


class Register(Model):
    """A register: `write(v)`, `read() -> v`, and `cas((old, new)) -> bool`."""

    def __init__(self, initial: Any = None) -> None:
        self.initial = initial

    def apply(self, state: Any, operation: Operation) -> tuple[bool, Any]:
        if operation.kind == "read":
            return not operation.completed or operation.result == state, state
        if operation.kind == "write":
            return True, operation.argument
        if operation.kind == "cas":
            old, new = operation.argument
            is_swapped = state == old
            return not operation.completed or operation.result == is_swapped, new if is_swapped else state
        raise ValueError(f"a register has no operation {operation.kind!r}")

    def overwrites(self, operation: Operation) -> bool:
        return operation.kind == "write"


class Counter(Model):
    """A counter: `add(n)`, which may return the new count, and `read() -> count`."""

    initial = 0

    def apply(self, state: int, operation: Operation) -> tuple[bool, int]:
        if operation.kind == "read":
            return not operation.completed or operation.result == state, state
        if operation.kind == "add":
            after = state + operation.argument
            return not operation.completed or operation.result in (None, after), after
        raise ValueError(f"a counter has no operation {operation.kind!r}")


class Queue(Model):
    """A FIFO queue: `put(v)`, and `take() -> v`, which returns None when the queue is empty."""

    initial: tuple[Any, ...] = ()

    def apply(self, state: tuple[Any, ...], operation: Operation) -> tuple[bool, tuple[Any, ...]]:
        if operation.kind == "put":
            return True, (*state, operation.argument)
        if operation.kind == "take":
            first = state[0] if state else None
            return not operation.completed or operation.result == first, state[1:]
        raise ValueError(f"a queue has no operation {operation.kind!r}")

    def is_read(self, operation: Operation) -> bool:
        return operation.kind == "take" and operation.completed and operation.result is None


class Lock(Model):
    """A lock: `acquire() -> bool`, and `release()`, which does nothing unless the client holds the lock.

    An attempt may fail even though the lock is free, for example after a split vote.
    """

    initial = None

    def apply(self, state: str | None, operation: Operation) -> tuple[bool, str | None]:
        """Return whether the operation is valid, and the next state.

        A state is the lock holder's ID, or None.
        """
        if operation.kind == "release":
            return True, None if state == operation.client else state
        if operation.kind != "acquire":
            raise ValueError(f"a lock has no operation {operation.kind!r}")
        if self.is_read(operation):
            return True, state
        return state in (None, operation.client), operation.client

    def is_read(self, operation: Operation) -> bool:
        """Whether the operation is a failed or incomplete `acquire`, which leaves the lock unchanged."""
        return operation.kind == "acquire" and not (operation.completed and operation.result)


class Seats(Model):
    """Bookings of a fixed number of seats: `book(n) -> bool`, `cancel(n)` and `left() -> n`.

    A booking succeeds if and only if enough seats are available.
    """

    def __init__(self, capacity: int) -> None:
        self.initial = capacity

    def apply(self, state: int, operation: Operation) -> tuple[bool, int]:
        if operation.kind == "left":
            return not operation.completed or operation.result == state, state
        if operation.kind == "book":
            booked = operation.argument <= state
            after = state - operation.argument if booked else state
            return not operation.completed or operation.result == booked, after
        if operation.kind == "cancel":
            return state + operation.argument <= self.initial, state + operation.argument
        raise ValueError(f"an offer has no operation {operation.kind!r}")

    def is_read(self, operation: Operation) -> bool:
        return operation.kind == "left" or (
            operation.kind == "book" and operation.completed and operation.result is False
        )
