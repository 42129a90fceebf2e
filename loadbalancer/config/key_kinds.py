"""Sorts the options of a service by what a rollback does to them, according to their traits."""

from enum import StrEnum

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.values.traits import (
    Data,
    HoldsPath,
    Operation,
    RequestSetting,
    Versioned,
    collect_traits,
    find_trait,
)


class KeyKind(StrEnum):
    """A change that fails leaves the keys of every kind as they were. The kinds differ in a rollback."""

    VERSION = "version"
    """A rollback restores the value."""
    OPERATION = "operation"
    """A rollback keeps the newest value."""
    DATA = "data"
    """A rollback detaches no data."""


def get_kind(name: str) -> KeyKind:
    """Return the kind of the option with this field name.

    Raises:
        LookupError: The option's declaration has no trait that gives it a kind.
    """
    field = ServiceOptions.model_fields[name]
    if find_trait(field, Operation):
        return KeyKind.OPERATION
    if find_trait(field, Data):
        return KeyKind.DATA
    if find_trait(field, Versioned) or find_trait(field, RequestSetting):
        return KeyKind.VERSION

    # `env-file` only supplies the value of `env`, so it has that option's kind.
    path = find_trait(field, HoldsPath)
    if path is not None and path.read_into not in ("", name):
        return get_kind(path.read_into)

    raise LookupError(f"the option {name} has no kind; declare it with a trait such as Operation()")


REQUEST_OPTIONS = frozenset(collect_traits(ServiceOptions, RequestSetting))
"""The options that a version stores in its `RequestSettings`."""

UNVERSIONED_OPTIONS = frozenset(
    collect_traits(ServiceOptions, Operation).keys() | collect_traits(ServiceOptions, Data).keys()
).difference(collect_traits(ServiceOptions, Versioned))
"""The scaling, rollout and data settings that a service stores beside its versions."""
