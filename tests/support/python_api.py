"""Describes classes and functions, and finds the differences that would break a program.

As a script, this file reads a JSON list of `MODULE:NAME` from its standard input and prints the descriptions.
That is how a release describes itself, so the file imports only the standard library.
"""

import ast
import dis
import inspect
import json
import sys
import textwrap
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Literal, NamedTuple

PACKAGES = ("loadbalancer", "server", "analysis")
CONSTRUCTOR = "__init__"


class Signature(NamedTuple):
    """The names of the parameters of a function, without `*args` and `**kwargs`."""

    positional: list[str]
    keyword_only: list[str]
    required: list[str]


class Member(NamedTuple):
    """A function, a method or an attribute.

    Args:
        signature: None for an attribute, and for compiled code, which does not show its parameters.
        is_abstract: Whether every implementation of the class must define the member.
    """

    kind: Literal["attribute", "function", "coroutine function"]
    signature: Signature | None = None
    is_abstract: bool = False


Description = dict[str, Member]
"""The public members of a class by name. Anything else is described as one member with an empty name."""


def describe(value: object) -> Description:
    if not inspect.isclass(value):
        return {"": _describe_member(value)}

    members: Description = {}
    for owner in reversed(value.__mro__):
        if owner.__module__.partition(".")[0] in PACKAGES:
            members.update(_describe_own_members(owner))
    public = {name: member for name, member in members.items() if not name.startswith("_")}

    try:
        signature = _read_signature(value)
    except ValueError:
        signature = None
    return {**public, CONSTRUCTOR: Member("function", signature)}


def _describe_own_members(owner: type) -> Iterator[tuple[str, Member]]:
    is_protocol = getattr(owner, "_is_protocol", False)
    for name in inspect.get_annotations(owner):
        yield name, Member("attribute", is_abstract=is_protocol and name not in vars(owner))

    if inspect.isfunction(constructor := vars(owner).get(CONSTRUCTOR)):
        for instruction in dis.get_instructions(constructor):
            if instruction.opname == "STORE_ATTR":
                yield instruction.argval, Member("attribute")

    for name, value in vars(owner).items():
        is_abstract = getattr(value, "__isabstractmethod__", False)
        if is_protocol and not name.startswith("_") and _has_no_body(value):
            is_abstract = True
        yield name, _describe_member(value)._replace(is_abstract=is_abstract)


def _describe_member(value: Any) -> Member:
    value = getattr(value, "__func__", value)  # A class method or a static method wraps its function.
    if not callable(value):
        return Member("attribute")
    if not inspect.isfunction(inspect.unwrap(value)):
        return Member("function")
    kind: Any = "coroutine function" if inspect.iscoroutinefunction(value) else "function"
    return Member(kind, _read_signature(value))


def _read_signature(function: Any) -> Signature:
    signature = Signature([], [], [])
    for name, parameter in inspect.signature(function).parameters.items():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY:
            signature.keyword_only.append(name)
        else:
            signature.positional.append(name)
        if parameter.default is parameter.empty:
            signature.required.append(name)
    return signature


def _has_no_body(value: object) -> bool:
    """Return whether a method or a property consists of nothing but a docstring or `...`."""
    function = value.fget if isinstance(value, property) else value
    if not inspect.isfunction(function):
        return False
    definition: Any = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
    return all(
        isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) for node in definition.body
    )


def find_broken_calls(released: Description, current: Description) -> Iterator[tuple[str, str]]:
    """Yield the member and the reason for each change that breaks a program that uses the released code."""
    for name, old in released.items():
        new = current.get(name)
        if new is None:
            yield name, "is gone"
        elif old.signature is None:
            if old.kind == "attribute" and new.kind != "attribute":
                yield name, "is no longer an attribute"
        elif new.kind == "attribute" or (new.signature is not None and new.kind != old.kind):
            yield name, f"is no longer a {old.kind}"
        elif new.signature is not None:
            for reason in _find_broken_arguments(old.signature, new.signature):
                yield name, reason


def _find_broken_arguments(old: Signature, new: Signature) -> Iterator[str]:
    for position, name in enumerate(old.positional):
        if new.positional[position : position + 1] != [name]:
            yield f"does not take {name} at position {position}"
    for name in old.keyword_only:
        if name not in new.positional + new.keyword_only:
            yield f"does not take {name}"
    for name in new.required:
        if name not in old.required:
            yield f"requires {name}"


def find_broken_implementations(released: Description, current: Description) -> Iterator[tuple[str, str]]:
    """Yield the member and the reason for each change that breaks a class that implements the released
    interface. Even an optional parameter does, because the load balancer will pass it.
    """
    for name, new in current.items():
        old = released.get(name)
        if new.is_abstract and (old is None or not old.is_abstract):
            yield name, "must now be implemented"

        if name == CONSTRUCTOR or old is None or old.signature is None or new.signature is None:
            continue
        for parameter in new.signature.positional + new.signature.keyword_only:
            if parameter not in old.signature.positional + old.signature.keyword_only:
                yield name, f"is now passed {parameter}"


def load(qualified_name: str) -> object:
    """Return what `from MODULE import NAME` gives for `MODULE:NAME`."""
    module_name, _, name = qualified_name.partition(":")
    module = import_module(module_name)
    if hasattr(module, name):
        return getattr(module, name)
    return import_module(f"{module_name}.{name}")


def parse_descriptions(text: str) -> dict[str, Description]:
    """Read what this file prints as a script."""
    return {
        qualified_name: {
            name: Member(kind, signature and Signature(*signature), is_abstract)
            for name, (kind, signature, is_abstract) in members.items()
        }
        for qualified_name, members in json.loads(text).items()
    }


if __name__ == "__main__":
    print(json.dumps({name: describe(load(name)) for name in json.load(sys.stdin)}))
