"""Decorators that declare the endpoints (message handlers) and timers of a node class.

Subclasses inherit both. An overriding method remains an endpoint or timer even without the decorator.
"""

import typing
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

Method = TypeVar("Method", bound=Callable[..., Any])

_ENDPOINT_MARKER = "_cluster_endpoint"
_TIMER_MARKER = "_cluster_timer"


class NodeCodeError(TypeError):
    """A mistake in a node's code, at a line that the traceback does not contain.

    Args:
        location: The file name and the line number of the mistake, if they are known.
    """

    def __init__(self, message: str, location: tuple[str, int] | None = None) -> None:
        super().__init__(message)
        self.location = location


@dataclass(frozen=True)
class TimerSpec:
    """The declaration of a node method that runs periodically, as recorded by `@timer`.

    Args:
        method: Name of the method.
        every: Interval in seconds, or the name of a node attribute that holds the interval.
    """

    method: str
    every: float | str


@dataclass(frozen=True)
class EndpointSpec:
    """The declaration of a node method that handles one message type, as recorded by `@endpoint`.

    Args:
        method: Name of the method.
        message: Message class.
        answer: Response type, taken from the return annotation, or `Any` if there is none.
    """

    method: str
    message: type
    answer: Any


def endpoint(message: type) -> Callable[[Method], Method]:
    """Declare a method as the handler for a message class.

    The method receives the message and the sender's id. It may be a plain function, a generator that yields
    awaitables, or an `async def`. Its return value becomes the response if the sender expects one.

    Args:
        message: Message class, usually a frozen dataclass. Its name identifies the message type.

    Raises:
        TypeError: The decorator was used without a class argument.
    """
    if not isinstance(message, type):
        raise TypeError("@endpoint needs the class of the messages, such as @endpoint(Read)")

    def declare(method: Method) -> Method:
        setattr(method, _ENDPOINT_MARKER, message)
        return method

    return declare


def is_endpoint(method: object) -> bool:
    return hasattr(method, _ENDPOINT_MARKER)


def timer(every: float | str) -> Callable[[Method], Method]:
    """Declare a method as a periodic timer. The interval is measured from the end of the previous run.

    Args:
        every: Interval in seconds, or the name of a node attribute that holds it.

    Raises:
        TypeError: The decorator was used without an interval argument.
    """
    if not isinstance(every, int | float | str):
        raise TypeError("@timer needs the seconds between two runs, such as @timer(0.5)")

    def declare(method: Method) -> Method:
        setattr(method, _TIMER_MARKER, every)
        return method

    return declare


def _find_marked_methods(cls: type, marker: str) -> dict[str, Any]:
    """Return a mapping from method name to the value of the attribute `marker`, for the methods that have it.

    Base classes are included, and the most derived class takes precedence.
    """
    marked: dict[str, Any] = {}
    for base in reversed(cls.__mro__):
        for name, member in vars(base).items():
            if hasattr(member, marker):
                marked[name] = getattr(member, marker)
    return marked


def collect_endpoints(cls: type) -> dict[str, EndpointSpec]:
    """Return the endpoints of a node class, keyed by message class name.

    Raises:
        TypeError: Two methods handle message classes with the same name.
    """
    endpoints: dict[str, EndpointSpec] = {}
    for method, message in _find_marked_methods(cls, _ENDPOINT_MARKER).items():
        if message.__name__ in endpoints:
            other = endpoints[message.__name__].method
            code = getattr(getattr(cls, method), "__code__", None)
            raise NodeCodeError(
                f"{cls.__name__}: both {other} and {method} take messages of type {message.__name__}. "
                f"Give {method} a message class with another name, such as Peer{message.__name__}",
                (code.co_filename, code.co_firstlineno) if code else None,
            )

        hints = typing.get_type_hints(getattr(cls, method))
        endpoints[message.__name__] = EndpointSpec(method, message, hints.get("return", Any))
    return endpoints


def collect_timers(cls: type) -> list[TimerSpec]:
    return [TimerSpec(method, every) for method, every in _find_marked_methods(cls, _TIMER_MARKER).items()]
