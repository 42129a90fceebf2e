"""Computes fingerprints of object graphs, so that the exhaustive search can recognize equivalent node states.

Two nodes with equal fingerprints behave identically from then on. An object that cannot be inspected makes
the fingerprint unique, which slows the search but never makes it miss a run.
"""

import asyncio
import ctypes
import gc
import random
import sys
import types
from collections.abc import Hashable, Iterable
from enum import Enum
from typing import Any

from server.cluster.node import PendingRequest

_PRIMITIVE_TYPES = frozenset({type(None), int, str, bytes})
_SINGLETON_TYPES = (type, types.ModuleType, types.CodeType, Enum)
"""Types whose instances are identical in every run."""

_INTEGER_TAG = 0b11
"""The low bits of a value on CPython's stack that is an integer, and no reference."""


class StateFingerprint:
    """Builds a hashable summary of the state of a set of objects.

    The `opaque` objects are recorded by identity only, and their contents are ignored.
    """

    def __init__(self, *opaque: object) -> None:
        self._tokens: list[object] = []
        self._visited = {id(obj): (index, obj) for index, obj in enumerate(opaque)}
        """Maps the `id` of each visited object to (visit index, object).

        The index lets the fingerprint distinguish one shared list from two equal lists.
        """

    def __contains__(self, value: object) -> bool:
        return id(value) in self._visited

    def add(self, *values: Any) -> "StateFingerprint":
        """Add the objects, and every object reachable from them, to the fingerprint. Return `self`."""
        emit, visited, stack = self._tokens.append, self._visited, list(values)
        while stack:
            value = stack.pop()
            kind = type(value)
            if kind in _PRIMITIVE_TYPES or isinstance(value, _SINGLETON_TYPES):
                emit(value)
            elif kind is bool or kind is float:  # 1, 1.0 and True compare equal but must be distinguished.
                emit((kind, repr(value)))
            elif isinstance(value, tuple):
                emit((kind, len(value)))
                stack += value
            elif id(value) in visited:
                emit((None, visited[id(value)][0]))
            else:
                visited[id(value)] = len(visited), value
                try:
                    children = list(_get_children(value))
                except TypeError:
                    emit(object())
                else:
                    emit((kind, len(children)))
                    stack += children
        return self

    def value(self) -> Hashable:
        """Return the fingerprint as a hashable value."""
        return tuple(self._tokens)


def future_callbacks(future: "asyncio.Future[Any]") -> list[Any]:
    """Return a future's done callbacks."""
    return [callback for callback, _ in future._callbacks or ()]


def _read_loop_indexes(generator: object, code: types.CodeType) -> tuple[int, ...]:
    """Return the index of each loop over a sequence in a suspended coroutine or generator.

    Since Python 3.15, such a loop has no iterator object. Its index lies on the frame's stack as a tagged
    integer, which neither the garbage collector nor the frame object shows.
    """
    if sys.version_info < (3, 15):
        return ()

    # The stack is the end of the object, and the stack pointer is the only field that points into it.
    start, size = id(generator), generator.__sizeof__()
    words = memoryview(ctypes.string_at(start, size)).cast("P")
    bottom = len(words) - code.co_stacksize
    top = min(word - start for word in words[:bottom] if start < word <= start + size) // words.itemsize
    return tuple(word for word in words[bottom:top] if word & _INTEGER_TAG == _INTEGER_TAG)


def _get_children(value: Any) -> Iterable[Any]:
    """Return the components of an object's state.

    Raises:
        TypeError: The object cannot be inspected.
    """
    kind = type(value)
    if kind is dict:
        return [*value, *value.values()]
    if kind in (list, set, frozenset):
        return list(value)
    if kind is types.CellType or kind is types.MethodType or kind.__name__ == "FutureIter":
        return gc.get_referents(value)
    if kind is types.FunctionType:
        return value.__code__, value.__closure__, value.__defaults__, value.__kwdefaults__
    if kind is types.CoroutineType or kind is types.GeneratorType:
        frame = value.cr_frame if kind is types.CoroutineType else value.gi_frame
        if frame is None:
            return ()
        names = tuple(frame.f_locals)
        # The garbage collector also sees unnamed values, such as a loop iterator or the `a` in `a + await b`.
        return (
            frame.f_lasti,
            names,
            _read_loop_indexes(value, frame.f_code),
            *(referent for referent in gc.get_referents(value) if referent is not frame),
        )
    if isinstance(value, asyncio.Future):
        work = value.get_coro() if isinstance(value, asyncio.Task) else getattr(value, "__dict__", None)
        return value._state, value._result, value._exception, work, *future_callbacks(value)  # type: ignore[attr-defined]
    if kind is PendingRequest:  # Its location only serves error messages.
        return [item for item in vars(value).items() if item[0] != "location"]
    if kind is asyncio.TimerHandle:
        return () if value.cancelled() else (value.when(), value._callback, value._args)
    if isinstance(value, random.Random):
        return hash(value.getstate()), vars(value)
    pickled = value.__reduce_ex__(4)
    if isinstance(pickled, str):
        return (pickled,)
    return *pickled[:3], *(tuple(items or ()) for items in pickled[3:5])
