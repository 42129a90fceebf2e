"""Finds the valid values that do not mean what they seem to, by the types and traits of their options.

Every number is checked for `true`, and every text for placeholders. A `Lint` trait adds further checks.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from pydantic import BaseModel, SecretStr
from pydantic.fields import FieldInfo

from loadbalancer.config.lints.placeholders import describe_placeholder
from loadbalancer.config.loader.named_tables import TableLocation
from loadbalancer.config.loader.option_origins import DescribeOrigin
from loadbalancer.config.options.process import ProcessOptions
from loadbalancer.config.options.routes import ROUTE_FIELDS
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.settings import TABLE_OPTIONS, Settings, resolve_field
from loadbalancer.config.values.traits import (
    HoldsPairs,
    Lint,
    OpaqueText,
    find_trait,
    list_traits,
)

ALL_KEYS = frozenset({*Settings.model_fields, *ProcessOptions.model_fields, *ROUTE_FIELDS})


def check_values(
    options: BaseModel, given: Mapping[str, Any], origin: DescribeOrigin, skipped: Collection[str] = ()
) -> Iterator[str]:
    """Yield the notices for the values of one table, and of the tables below it.

    Args:
        options: The validated options, before any file has been read into them.
        given: The values as the user has written them.
        skipped: The names of options that are not checked.
    """
    for key, written in given.items():
        name = resolve_field(key)
        if name in skipped:
            continue

        value, field = getattr(options, name), type(options).model_fields[name]
        if name in TABLE_OPTIONS:
            for (label, table), keys in zip(value.items(), written.values(), strict=True):
                yield from check_values(
                    table, keys, TableLocation(name, label, origin(name)).describe, skipped
                )
        elif written is True and type(value) in (int, float):
            yield f"{origin(name)}: true is taken for 1; write a number{_cite_example(name, field)}"
        else:
            yield from _check_value(value, field, origin(name))


def check_routes(given: dict[str, Any], origin: DescribeOrigin) -> Iterator[str]:
    """Yield the notices for the routes among the options of a named service."""
    raw = RawOptions(given)
    for name, values in (("host", raw.host), ("path", raw.path)):
        yield from _check_value(tuple(values), ROUTE_FIELDS[name], origin(name))

    if raw.strip_path and not any(path.strip("/") for path in raw.path):
        yield f'{origin("strip_path")}: has no effect without a prefix; add one, as in path = "/api"'


def _cite_example(name: str, field: FieldInfo) -> str:
    lines = "\n".join(field.examples or ()).splitlines()
    return next((f", as in {line}" for line in lines if resolve_field(line.partition(" ")[0]) == name), "")


def _check_value(value: Any, field: FieldInfo, place: str) -> Iterator[str]:
    if not value:
        return

    lints = list_traits(field, Lint)
    if find_trait(field, OpaqueText) is None:
        lints.insert(0, Lint(_describe_text))
    pairs = find_trait(field, HoldsPairs)

    for entry in value if isinstance(value, tuple) else (value,):
        if pairs:
            yield from _check_entry_name(entry.partition(pairs.separator)[0], place)
        if problem := next(filter(None, (lint.describe(entry) for lint in lints)), ""):
            yield f"{place}: {problem}"


def _describe_text(value: object) -> str:
    if isinstance(value, SecretStr):
        value = value.get_secret_value()
    return describe_placeholder(value) if isinstance(value, str) else ""


def _check_entry_name(key: str, place: str) -> Iterator[str]:
    """Yield a notice if an entry is spelled as an option. A word such as `port` may well be a variable."""
    if "-" in key and resolve_field(key) in ALL_KEYS:
        yield (
            f"{place}: {key} is only an entry here, and has no effect as an option; write {key} outside this "
            "table, above its header"
        )
