"""Copies messages so that sender and receiver never share mutable state, as on a real network."""

import copy
from dataclasses import fields, is_dataclass
from operator import is_
from typing import Any

_IMMUTABLE_TYPES = frozenset({type(None), bool, int, float, str, bytes})

_field_names: dict[type, tuple[str, ...]] = {}
"""Caches the field names of each frozen dataclass that has been copied."""


def copy_message(value: Any) -> Any:
    """Return a deep copy of a message, reusing the parts that are immutable."""
    kind = type(value)
    if kind in _IMMUTABLE_TYPES:
        return value
    if kind in _field_names:
        return _copy_frozen(value, _field_names[kind])
    if kind is dict:
        return {
            key: item if type(item) in _IMMUTABLE_TYPES else copy_message(item) for key, item in value.items()
        }
    if kind in (set, frozenset) and _IMMUTABLE_TYPES.issuperset(map(type, value)):
        return kind(value)
    if kind is list:
        return [item if type(item) in _IMMUTABLE_TYPES else copy_message(item) for item in value]
    if isinstance(value, tuple):
        parts = [item if type(item) in _IMMUTABLE_TYPES else copy_message(item) for item in value]
        if all(map(is_, parts, value)):
            return value
        return kind._make(parts) if hasattr(kind, "_make") else kind(parts)
    if isinstance(value, type) or not is_dataclass(value) or not kind.__dataclass_params__.frozen:
        return copy.deepcopy(value)
    _field_names[kind] = tuple(field.name for field in fields(value))
    return _copy_frozen(value, _field_names[kind])


def _copy_frozen(value: Any, names: tuple[str, ...]) -> Any:
    for name in names:
        if type(getattr(value, name)) not in _IMMUTABLE_TYPES:
            break
    else:
        return value  # Most messages hold only numbers and text.
    originals = [getattr(value, name) for name in names]
    parts = [item if type(item) in _IMMUTABLE_TYPES else copy_message(item) for item in originals]
    if all(map(is_, parts, originals)):
        return value
    clone = object.__new__(type(value))
    for name, part in zip(names, parts, strict=True):
        object.__setattr__(clone, name, part)
    return clone
