"""Turns the variables of a node and the fields of a message into text for the web page and the replay.

A *variable* is a key of a node's storage or one of its public attributes. It consists of *cells*: a list has
one for each index, a dictionary for each key, a set for each member, and any other value has a single cell
with an empty key. A `variables` event of the trace lists only the cells that have changed:

    {"name": "log", "stored": true, "kind": "list", "length": 3,
     "cells": {"2": {"text": "Entry(2)", "fields": {"term": "2", "command": "None"}}}}

A cell that has been removed is null, and so is the `kind` of a variable that has been removed.

Inspection must not change the result of a run, so it catches the errors of the algorithm's own methods.

The format is the same for all algorithms, so the page can draw a student's class without any drawing code.
The grader records no variables, so drawing cannot change a verdict.
"""

import asyncio
import marshal
import re
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from itertools import islice
from operator import attrgetter, is_
from typing import Any, NamedTuple

from analysis.simulation.trace import MAX_DEPTH, MAX_ITEMS, MAX_TEXT_CHARS, format_value
from server.cluster.node import Node

MAX_CELLS = 2000
"""A longer collection shows only its last `MAX_ITEMS` items, or none if it is a set, which has no order."""
MAX_STORAGE_KEYS = 12
"""A storage with more keys becomes a single variable."""
MAX_NESTED_KEYS = 6
"""A dictionary of collections becomes one variable for each key if it has at most this many keys."""
MAX_NESTING = 3
"""Number of levels of nested dictionaries and objects that are split into variables."""
MAX_RECORD_ITEMS = 4
"""A tuple of different types, such as the version `(3, "n1")`, is a single value up to this length."""

_LITERAL = re.compile(r"-?[\d.]+|None|True|False")
"""Matches a string such as "1", which keeps its quotes because it would pass for another type."""

Cell = dict[str, Any]
VariableChange = dict[str, Any]


def describe_value(value: Any) -> str:
    """Return a value as short text: a string without its quotes, and an enum member without its class."""
    if isinstance(value, Enum):
        return str(value.name).lower().replace("_", " ")
    if isinstance(value, str) and 0 < len(value) <= MAX_TEXT_CHARS and not _LITERAL.fullmatch(value):
        return value
    if isinstance(value, float):
        return str(round(value, 6))
    if isinstance(value, asyncio.Future):
        return "<done>" if value.done() else "<pending>"

    try:
        # Functions and locks print their address, which differs between two runs of the same seed.
        return re.sub(r" at 0x[0-9a-fA-F]+", "", format_value(value))
    except Exception:
        return f"<{type(value).__name__}>"


def describe_fields(value: Any) -> dict[str, str]:
    """Return the fields of a dataclass, a named tuple or a dictionary as text. Other values have none."""
    if isinstance(value, dict):
        items = list(islice(value.items(), MAX_ITEMS))
    elif is_dataclass(type(value)):
        items = [(field.name, getattr(value, field.name, None)) for field in fields(value) if field.repr]
    elif isinstance(value, tuple):
        items = list(zip(getattr(value, "_fields", ()), value, strict=False))
    else:
        return {}
    return {describe_value(name): describe_value(item) for name, item in items}


class NodeInspector:
    """Follows the variables of one node, across its crashes."""

    def __init__(self) -> None:
        self._variables: dict[tuple[str, bool], _Variable] = {}

    def find_changes(self, storage: Mapping[str, Any], node: Node | None) -> list[VariableChange]:
        """Return what has changed since the last call. `node` is None while the node is down."""
        values = {
            (name, is_stored): value
            for is_stored, source in ((False, _read_attributes(node)), (True, _read_storage(storage)))
            for key, outer in source.items()
            for name, value in _flatten(describe_value(key), outer, MAX_NESTING)
        }

        changes: list[VariableChange] = []
        for name, is_stored in [key for key in self._variables if key not in values]:
            del self._variables[name, is_stored]
            changes.append({"name": name, "stored": is_stored, "kind": None})

        for (name, is_stored), value in values.items():
            variable = self._variables.setdefault((name, is_stored), _Variable())
            if change := variable.update(value):
                changes.append({"name": name, "stored": is_stored, **change})
        return changes


class _DescribedItem(NamedTuple):
    item: Any
    is_immutable: bool
    fingerprint: bytes | None
    cell: Cell

    def describes(self, item: Any) -> bool:
        if self.is_immutable:
            return item is self.item
        return self.fingerprint is not None and self.fingerprint == _take_fingerprint(item)


class _Variable:
    """The cells of a variable as they were last recorded.

    A node is inspected after each of its events, and formatting a long log that often would take far longer
    than the simulation. An item is therefore formatted again only if it may have changed.
    """

    def __init__(self) -> None:
        self._shape = ("", 0)
        self._described: dict[str, _DescribedItem] = {}
        self._immutable_contents: list[Any] | None = None

    def update(self, value: Any) -> VariableChange | None:
        """Take the current value, and return the change, or None if it looks as it did before."""
        kind = _classify(value)
        shape = (kind, 1 if kind == "value" else len(value))
        if shape[1] > MAX_CELLS:
            value = _take_last_items(kind, value)

        contents = [value] if kind == "value" else [*value]
        if isinstance(value, dict):
            contents += value.values()
        known = self._immutable_contents
        if shape == self._shape and known is not None and all(map(is_, contents, known)):
            return None

        described: dict[str, _DescribedItem] = {}
        cells: dict[str, Cell | None] = {}
        for key, item in _list_items(value):
            before = self._described.get(key)
            if before and before.describes(item):
                described[key] = before
                continue

            described[key] = _DescribedItem(
                item, _is_immutable(item), _take_fingerprint(item), _make_cell(item)
            )
            if not before or before.cell != described[key].cell:
                cells[key] = described[key].cell
        cells |= {key: None for key in self._described if key not in described}

        has_changed = bool(cells) or shape != self._shape
        self._shape, self._described = shape, described
        self._immutable_contents = contents if all(each.is_immutable for each in described.values()) else None
        return {"kind": kind, "length": shape[1], "cells": cells} if has_changed else None


def _read_storage(storage: Mapping[str, Any]) -> Mapping[str, Any]:
    # An algorithm that stores each item under a key of its own uses the storage as one large collection.
    return storage if len(storage) <= MAX_STORAGE_KEYS else {"storage": storage}


def _read_attributes(node: Node | None) -> dict[str, Any]:
    """Return the attributes that the node's class lists in `shown_attributes`, or else all public ones."""
    if node is None:
        return {}
    names = getattr(type(node), "shown_attributes", None)
    if isinstance(names, str):
        names = [names]
    if not isinstance(names, tuple | list):
        return _list_public_attributes(node)

    attributes = {}
    for name in names:
        with suppress(Exception):  # The attribute may not exist yet, or be a property that fails.
            attributes[name] = attrgetter(name)(node)
    return attributes


def _list_public_attributes(owner: object) -> dict[str, Any]:
    return {
        name: value
        for name, value in vars(owner).items()
        if not (name.startswith("_") or name == "surroundings" or callable(value) or isinstance(value, Node))
    }


def _flatten(name: str, value: Any, levels: int) -> Iterator[tuple[str, Any]]:
    """Split a nested value into variables with names such as `topics.news`, so that its lists become rows."""
    parts = _find_nested_parts(value) if levels else {}
    if not parts:
        yield name, value
    for key, part in parts.items():
        yield from _flatten(f"{name}.{describe_value(key)}", part, levels - 1)


def _find_nested_parts(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        is_small = len(value) <= MAX_NESTED_KEYS
        is_nested = is_small and any(isinstance(part, dict | list | set | deque) for part in value.values())
        return value if is_nested else {}

    # An object that cannot print itself is shown by its attributes.
    has_text = any(
        getattr(type(value), name) is not getattr(object, name) for name in ("__repr__", "__str__")
    )
    return _list_public_attributes(value) if not has_text and hasattr(value, "__dict__") else {}


def _classify(value: Any) -> str:
    if isinstance(value, dict):
        return "dict"
    if isinstance(value, set | frozenset):
        return "set"
    if type(value) is tuple:
        is_record = len(value) <= MAX_RECORD_ITEMS and len(set(map(type, value))) > 1
        return "value" if is_record else "list"
    return "list" if isinstance(value, list | deque) else "value"


def _take_last_items(kind: str, value: Any) -> dict[Any, Any]:
    if kind == "list":
        return {index: value[index] for index in range(len(value))[-MAX_ITEMS:]}
    return dict(islice(reversed(value.items()), MAX_ITEMS)) if kind == "dict" else {}


def _list_items(value: Any) -> list[tuple[str, Any]]:
    kind = _classify(value)
    if kind == "list":
        return [(str(index), item) for index, item in enumerate(value)]
    if kind == "dict":
        return [(describe_value(key), item) for key, item in value.items()]
    if kind == "set":
        return sorted(((describe_value(item), item) for item in value), key=lambda pair: pair[0])
    return [("", value)]


def _make_cell(item: Any) -> Cell:
    cell: Cell = {"text": describe_value(item)}
    if described := describe_fields(item):
        cell["fields"] = described
    return cell


def _take_fingerprint(item: Any) -> bytes | None:
    """Return bytes that change with the item, or None unless it consists of built-in types."""
    try:
        return marshal.dumps(item)
    except ValueError:
        return None


def _is_immutable(value: Any, depth: int = 0) -> bool:
    if value is None or isinstance(value, int | float | str | bytes | Enum):
        return True
    if depth > MAX_DEPTH:
        return False
    if isinstance(value, tuple | frozenset):
        return all(_is_immutable(item, depth + 1) for item in value)
    if is_dataclass(type(value)) and value.__dataclass_params__.frozen:
        return all(_is_immutable(getattr(value, field.name, None), depth + 1) for field in fields(value))
    return False
