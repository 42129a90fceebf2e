"""Keeps the old names of arguments and attributes working, with a `DeprecationWarning`.

Type checkers do not see the old names, so new code cannot rely on them. The old names of modules, classes and
functions are in `renamed.toml`.
"""

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

ClassT = TypeVar("ClassT", bound=type)
FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


def renamed_argument(old: str, new: str) -> Callable[[FunctionT], FunctionT]:
    """Let the decorated function accept the keyword argument `new` under its `old` name too."""

    def decorate(function: FunctionT) -> FunctionT:
        name = function.__qualname__.removesuffix(".__init__")

        def rename(kwargs: dict[str, Any]) -> dict[str, Any]:
            # The old name wins, because `dataclasses.replace` always passes the new one too.
            if old in kwargs:
                warn_deprecated(f"{name}({old}=…)", f"{name}({new}=…)", stacklevel=4)
                kwargs[new] = kwargs.pop(old)
            return kwargs

        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **rename(kwargs))

        async def call_and_await(*args: Any, **kwargs: Any) -> Any:
            return await function(*args, **rename(kwargs))

        wrapper = call_and_await if inspect.iscoroutinefunction(function) else call
        return cast(FunctionT, functools.wraps(function)(wrapper))

    return decorate


def removed_argument(old: str) -> Callable[[FunctionT], FunctionT]:
    """Let the decorated function accept and ignore the keyword argument `old`."""

    def decorate(function: FunctionT) -> FunctionT:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if old in kwargs:
                warn_deprecated(f"{function.__qualname__}({old}=…)", "it without that argument", stacklevel=3)
                del kwargs[old]
            return function(*args, **kwargs)

        return cast(FunctionT, call)

    return decorate


def renamed_attribute(old: str, new: str) -> Callable[[ClassT], ClassT]:
    """Give the attribute or method `new` of the decorated class's instances its `old` name too."""

    def decorate(owner: ClassT) -> ClassT:
        def warn() -> None:
            warn_deprecated(f"{owner.__name__}.{old}", f"{owner.__name__}.{new}", stacklevel=4)

        def get_value(instance: object) -> object:
            warn()
            return getattr(instance, new)

        def set_value(instance: object, value: object) -> None:
            warn()
            setattr(instance, new, value)

        setattr(owner, old, property(get_value, set_value))
        return owner

    return decorate


def moved_methods(collaborator: str, *names: str) -> Callable[[ClassT], ClassT]:
    """Keep the methods of the decorated class that have moved to its attribute `collaborator`."""

    def make_alias(owner: type, name: str) -> Callable[..., Any]:
        def call(instance: object, *args: Any, **kwargs: Any) -> Any:
            warn_deprecated(
                f"{owner.__name__}.{name}", f"{owner.__name__}.{collaborator}.{name}", stacklevel=3
            )
            return getattr(getattr(instance, collaborator), name)(*args, **kwargs)

        return call

    def decorate(owner: ClassT) -> ClassT:
        for name in names:
            setattr(owner, name, make_alias(owner, name))
        return owner

    return decorate


def renamed_field(old: str, new: str) -> Callable[[ClassT], ClassT]:
    """Give a field of the decorated data class its `old` name too, as an attribute and as an argument."""

    def decorate(data_class: ClassT) -> ClassT:
        patched: Any = data_class
        patched.__init__ = renamed_argument(old, new)(patched.__init__)
        return renamed_attribute(old, new)(data_class)

    return decorate


def warn_deprecated(old_name: str, new_name: str, stacklevel: int) -> None:
    warnings.warn(f"{old_name} is deprecated; use {new_name}", DeprecationWarning, stacklevel=stacklevel)
