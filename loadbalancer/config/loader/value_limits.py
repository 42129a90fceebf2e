"""Refuses an option's value that is too long to parse while visitors wait."""

from collections.abc import Iterator

from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.settings import resolve_field

MAX_VALUE_CHARS = 64 * 1024

_BULK_OPTIONS = frozenset({"env", "basic_auth", "allow", "trusted_proxies"})
"""These may hold the contents of a large file, and take a time that is proportional to their size."""


def check_value_size(name: str, value: object, origin: str) -> None:
    """Raise `SettingsError` if a value, or one in its tables, has too many characters."""
    if any(size > MAX_VALUE_CHARS for size in _iter_sizes(name, value)):
        raise SettingsError(f"{origin}: has a value of more than {MAX_VALUE_CHARS:,} characters; shorten it")


def _iter_sizes(name: str, value: object) -> Iterator[int]:
    if resolve_field(name) in _BULK_OPTIONS:
        return

    match value:
        case str():
            yield len(value)
        case list() | tuple():
            yield sum(len(item) + 1 for item in value if isinstance(item, str))
        case dict():
            for key, item in value.items():
                yield from _iter_sizes(key, item)
