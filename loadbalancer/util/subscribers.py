"""Delivers an event to handlers that are created later than its source, or live for a shorter time."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Generic, ParamSpec

P = ParamSpec("P")


class Subscribers(Generic[P]):
    """The handlers of one event. A handler returns False if it had nothing to do."""

    def __init__(self) -> None:
        self._handlers: list[Callable[P, bool | None]] = []

    @contextmanager
    def subscribe(self, handler: Callable[P, bool | None]) -> Iterator[None]:
        """Call `handler` for each event within a `with` block."""
        self._handlers.append(handler)
        try:
            yield
        finally:
            self._handlers.remove(handler)

    def notify(self, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Call all handlers in the order in which they subscribed. Return whether any handled the event."""
        results = [handler(*args, **kwargs) for handler in self._handlers]
        return any(result is not False for result in results)
