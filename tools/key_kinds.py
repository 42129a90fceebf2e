"""Sorts the options of a service by what a rollback does to them, for the reference of keys."""

from enum import StrEnum

from loadbalancer.config.options.data import DataOptions
from loadbalancer.config.options.operation import OperationOptions
from loadbalancer.config.settings import VERSION_OPTIONS


class KeyKind(StrEnum):
    """A change that fails leaves the keys of every kind as they were. The kinds differ in a rollback."""

    VERSION = "version"
    """A rollback restores the value."""
    OPERATION = "operation"
    """A rollback keeps the newest value."""
    DATA = "data"
    """A rollback detaches no data."""


def get_kind(name: str) -> KeyKind:
    """Return the kind of the option with this field name."""
    if name in DataOptions.model_fields:
        return KeyKind.DATA

    stays = name in VERSION_OPTIONS and not VERSION_OPTIONS[name].is_restored
    return KeyKind.OPERATION if stays or name in OperationOptions.model_fields else KeyKind.VERSION
