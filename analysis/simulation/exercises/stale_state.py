"""Finds the variables that change while a method of a node awaits, and that the method then uses again.

Right solutions do that too, so such an access is only a suspect. This module also derives node classes in
which the suspected race cannot happen. If the run passes with one of them, the access is the likely cause.
"""

import asyncio
import inspect
import traceback
from collections.abc import Callable, Collection, Coroutine, Generator, Iterator, MutableMapping
from dataclasses import dataclass, field
from functools import wraps
from types import coroutine
from typing import Any, NamedTuple

from analysis.simulation.algorithm import Algorithm
from analysis.simulation.trace import format_value
from server.cluster.node import Node
from server.cluster.surroundings import Surroundings

SYNCHRONIZATION_TYPES = (asyncio.Future, asyncio.Lock, asyncio.Event, asyncio.Semaphore, asyncio.Condition)
"""Attributes of these types coordinate tasks. They are not part of a node's state."""
_UNSET = object()

Work = Coroutine[Any, Any, Any]


class Variable(NamedTuple):
    """An attribute of a node, or a key of its storage."""

    name: Any
    is_stored: bool

    def __str__(self) -> str:
        return f"self.storage[{self.name!r}]" if self.is_stored else f"self.{self.name}"

    def look_up(self, node: Node) -> Any:
        """Return the current value, or `_UNSET`."""
        values = node.surroundings.storage if self.is_stored else vars(node)
        return values.get(self.name, _UNSET)


class StaleAccess(NamedTuple):
    """A read or write of a variable that the same call had used before an `await`, and that changed in it.

    Args:
        method: Name of the endpoint or timer method whose call made the access.
        line: The line of the access in the algorithm's file.
    """

    node: str
    variable: Variable
    method: str
    line: int
    is_write: bool


@dataclass
class _Call:
    """A call of an endpoint or timer method.

    Args:
        used: The variables that the call has read or written.
        outdated: The used variables that changed during an `await`, with their values from before it.
    """

    node: Node
    method: str
    used: set[Variable] = field(default_factory=set)
    outdated: dict[Variable, Any] = field(default_factory=dict)


class AccessTracker:
    """Derives `node_class` from an algorithm's class, and collects the stale accesses of its nodes.

    Args:
        isolated: A variable whose changes stay hidden from a call that awaits. The call keeps reading the
            earlier value, and its writes are dropped.
    """

    def __init__(self, algorithm: Algorithm, isolated: Variable | None = None) -> None:
        self.accesses: list[StaleAccess] = []
        self._path = algorithm.path
        self._isolated = isolated
        self._running: _Call | None = None
        self.node_class = _wrap_methods(self._track_variables(algorithm.node), self._track_call)

    def read(self, variable: Variable, node: Node) -> Any:
        """Record a read, and return the value that it gets, or `_UNSET`."""
        if call := self._record(variable, node, is_write=False):
            return call.outdated[variable]
        return variable.look_up(node)

    def allows_write(self, variable: Variable, node: Node) -> bool:
        """Record a write, and return whether it takes effect."""
        return self._record(variable, node, is_write=True) is None

    def _record(self, variable: Variable, node: Node, *, is_write: bool) -> _Call | None:
        """Record an access. Return the running call if it is isolated from a change of the variable."""
        if (call := self._running) is None:
            return None
        call.used.add(variable)
        if variable not in call.outdated:
            return None
        if variable == self._isolated:
            return call
        del call.outdated[variable]
        lines = (line for frame, line in traceback.walk_stack(None) if frame.f_code.co_filename == self._path)
        if line := next(lines, None):
            self.accesses.append(StaleAccess(node.id, variable, call.method, line, is_write))
        return None

    def _track_variables(self, base: type[Node]) -> type[Node]:
        tracker = self
        builtin = set(dir(Node))

        class Tracked(base):  # type: ignore[valid-type,misc]
            def __init__(self, surroundings: Surroundings) -> None:
                builtin.update(vars(Node(surroundings)))
                super().__init__(surroundings)

            @property
            def storage(self) -> MutableMapping[str, Any]:
                return _TrackedStorage(tracker, self)

            def __getattribute__(self, name: str) -> Any:
                value = _UNSET if name in builtin else tracker.read(Variable(name, is_stored=False), self)
                return super().__getattribute__(name) if value is _UNSET else value

            def __setattr__(self, name: str, value: Any) -> None:
                if name in builtin or tracker.allows_write(Variable(name, is_stored=False), self):
                    super().__setattr__(name, value)

        return Tracked

    def _track_call(self, node: Node, method: str, start: Callable[[], Any]) -> Any:
        if self._running is not None:  # One method calls another directly, which is part of the same call.
            return start()
        call = _Call(node, method)
        result = self._run_step(call, start)

        async def finish() -> Any:
            return await self._drive(call, result)

        return finish() if inspect.iscoroutine(result) else result

    def _run_step(self, call: _Call, step: Callable[..., Any], *args: Any) -> Any:
        self._running = call
        try:
            return step(*args)
        finally:
            self._running = None

    @coroutine
    def _drive(self, call: _Call, work: Work) -> Generator[Any, None, Any]:
        """Run `work` as `await` does, and compare the call's variables before and after each suspension."""
        error: BaseException | None = None
        while True:
            try:
                awaited = self._run_step(call, work.throw if error else work.send, error)
            except StopIteration as stop:
                return stop.value
            values = {variable: variable.look_up(call.node) for variable in call.used}
            # The text also reveals changes inside a list or dictionary.
            texts = {variable: format_value(value) for variable, value in values.items()}
            error = None
            try:
                yield awaited
            except (Exception, asyncio.CancelledError) as thrown:
                error = thrown
            for variable, value in values.items():
                current = variable.look_up(call.node)
                has_changed = current != value or format_value(current) != texts[variable]
                if has_changed and not isinstance(current, SYNCHRONIZATION_TYPES):
                    call.outdated.setdefault(variable, value)


class _TrackedStorage(MutableMapping[str, Any]):
    def __init__(self, tracker: AccessTracker, node: Node) -> None:
        self._tracker = tracker
        self._node = node

    def __getitem__(self, key: str) -> Any:
        value = self._tracker.read(Variable(key, is_stored=True), self._node)
        if value is _UNSET:
            raise KeyError(key)
        return value

    def __setitem__(self, key: str, value: Any) -> None:
        if self._tracker.allows_write(Variable(key, is_stored=True), self._node):
            self._node.surroundings.storage[key] = value

    def __delitem__(self, key: str) -> None:
        if self._tracker.allows_write(Variable(key, is_stored=True), self._node):
            del self._node.surroundings.storage[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._node.surroundings.storage)

    def __len__(self) -> int:
        return len(self._node.surroundings.storage)

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy only the contents, not the node, because a solution may send its storage in a message."""
        return dict, (dict(self),)


def serialize_methods(base: type[Node], methods: Collection[str]) -> type[Node]:
    """Return a subclass whose nodes run only one call of these endpoint or timer methods at a time."""
    locks: dict[Node, asyncio.Lock] = {}

    async def run_in_turn(node: Node, start: Callable[[], Any]) -> Any:
        async with locks.setdefault(node, asyncio.Lock()):
            result = start()
            return await result if inspect.isawaitable(result) else result

    def wrap_call(node: Node, method: str, start: Callable[[], Any]) -> Any:
        return run_in_turn(node, start) if method in methods else start()

    return _wrap_methods(base, wrap_call)


def _wrap_methods(base: type[Node], wrap_call: Callable[[Node, str, Callable[[], Any]], Any]) -> type[Node]:
    """Return a subclass in which `wrap_call(node, name, start)` runs each endpoint and timer method."""

    def wrap(name: str) -> Callable[..., Any]:
        method = getattr(base, name)

        @wraps(method)
        def wrapper(node: Node, *args: Any, **kwargs: Any) -> Any:
            return wrap_call(node, name, lambda: method(node, *args, **kwargs))

        return wrapper

    names = {spec.method for spec in base.endpoints.values()} | {spec.method for spec in base.timers}
    return type(base.__name__, (base,), {name: wrap(name) for name in names})
