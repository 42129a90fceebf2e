"""Finds the valid values that do not mean what they seem to, by the types and traits of their options.

Every number is checked for `true`, and every text for placeholders. A `Lint` trait adds further checks.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from pydantic import BaseModel, SecretStr
from pydantic.fields import FieldInfo

from loadbalancer.api.defaults import ENV_PREFIX
from loadbalancer.config.access_controls import ACCESS_CONTROLS, select_access
from loadbalancer.config.lints.paths import is_outside_routes
from loadbalancer.config.lints.placeholders import describe_placeholder
from loadbalancer.config.loader.named_tables import TableLocation
from loadbalancer.config.loader.option_origins import DescribeOrigin
from loadbalancer.config.notices import AccessNotice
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

_CONTROLS = ACCESS_CONTROLS.keys() - TABLE_OPTIONS

ACCESS_KEYS = frozenset({*_CONTROLS, "admin_token"})
"""The options without which a site or the admin API is open."""

ALL_KEYS = frozenset({*Settings.model_fields, *ProcessOptions.model_fields, *ROUTE_FIELDS})

_ALLOW_HEADER = re.compile(r"allow:[A-Z, ]*")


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
            yield from _check_value(value, field, origin(name), concerns_access=name in ACCESS_KEYS)


def check_routes(given: dict[str, Any], origin: DescribeOrigin) -> Iterator[str]:
    """Yield the notices for the routes among the options of a named service."""
    raw = RawOptions(given)

    # The requests that miss a protected service may reach an open one.
    is_protected = bool(select_access(given))
    for name, values in (("host", raw.host), ("path", raw.path)):
        yield from _check_value(tuple(values), ROUTE_FIELDS[name], origin(name), concerns_access=is_protected)

    if raw.strip_path and not any(path.strip("/") for path in raw.path):
        yield f'{origin("strip_path")}: has no effect without a prefix; add one, as in path = "/api"'

    for entry in map(str, raw.private):
        if not raw.strip_path and is_outside_routes(entry, raw.path):
            yield AccessNotice(
                f"{origin('private')}: {entry} blocks nothing below {', '.join(raw.path)}, because it is "
                f"compared with the whole path; write {raw.path[0].rstrip('/')}{entry}"
            )


def _cite_example(name: str, field: FieldInfo) -> str:
    lines = "\n".join(field.examples or ()).splitlines()
    return next((f", as in {line}" for line in lines if resolve_field(line.partition(" ")[0]) == name), "")


def _check_value(value: Any, field: FieldInfo, place: str, *, concerns_access: bool) -> Iterator[str]:
    if not value:
        return

    lints = list_traits(field, Lint)
    if find_trait(field, OpaqueText) is None:
        lints.insert(0, Lint(_describe_text))
    pairs = find_trait(field, HoldsPairs)

    def check(subject: Any, *, is_list: bool) -> Iterator[str]:
        for lint in lints:
            if lint.takes_list == is_list and (problem := lint.describe(subject)):
                notice = f"{place}: {problem}"
                yield AccessNotice(notice) if concerns_access or lint.concerns_access else notice
                return

    for entry in value if isinstance(value, tuple) else (value,):
        if pairs and not _ALLOW_HEADER.fullmatch(entry):
            yield from _check_entry_name(entry.partition(pairs.separator)[0], place)
        yield from check(entry, is_list=False)
    yield from check(value, is_list=True)


def _describe_text(value: object) -> str:
    if isinstance(value, SecretStr):
        value = value.get_secret_value()
    return describe_placeholder(value) if isinstance(value, str) else ""


def _check_entry_name(key: str, place: str) -> Iterator[str]:
    """Yield a notice if an entry is spelled as an option. A word such as `port` may well be a variable."""
    name = resolve_field(key.removeprefix(ENV_PREFIX).lower() if key.startswith(ENV_PREFIX) else key)
    notice = (
        f"{place}: {key} is only an entry here, and has no effect as an option; write "
        f"{name.replace('_', '-') if key.isupper() else key} outside this table, above its header"
    )

    # An application may need the admin token, to call the admin API.
    if name in _CONTROLS or key == "admin-token":
        yield AccessNotice(notice)
    elif "-" in key and name in ALL_KEYS:
        yield notice
