"""The ways to give several values to a repeatable option."""

from typing import Any


def split_lines(value: Any) -> Any:
    """Split a string into a tuple of its stripped, non-empty lines, and return any other value unchanged.

    This lets one environment variable give several values to a repeatable option.
    """
    if isinstance(value, str):
        return tuple(filter(None, (line.strip() for line in value.split("\n"))))
    return value


def to_list(value: object) -> list[Any]:
    """Return the items of a list, the lines of a string, or else the value itself as the only item."""
    split = split_lines(value)
    return list(split) if isinstance(split, list | tuple) else [split]
