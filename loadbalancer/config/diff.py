"""Compares two configurations of a service, or two of their parts, key by key. No I/O.

A key is spelled as in the configuration file. An entry of a collection is a key of its own, such as
`env.NAME`, `process.mail` or `route."/admin".allow`.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple, TypeVar

from loadbalancer.config.options.group import OptionGroup
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.options.route_tables import EMPTY_TABLE, RouteTables
from loadbalancer.config.options.routes import ROUTE_KEYS, RouteSettings
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.service_config import ServiceConfig
from loadbalancer.config.service_spec import ProcessSpec, ServiceSpec
from loadbalancer.config.settings import VERSION_OPTIONS, Settings, to_option_name
from loadbalancer.config.stored_routes import ROUTE_OPTION, format_route_key

KEY_BY_SPEC_FIELD = {
    trait.field: to_option_name(name).removeprefix("--")
    for name, trait in VERSION_OPTIONS.items()
    if trait.needs_deployment
}
"""The key of each field of `ServiceSpec` whose change needs a deployment."""

PAIR_FIELDS = tuple(trait.field for trait in VERSION_OPTIONS.values() if trait.has_pairs)
"""The fields of `ServiceSpec` that hold name-value pairs."""

Part = TypeVar("Part", bound=ServiceSpec | RouteSettings | OptionGroup)


class Difference(NamedTuple):
    """The values of a key before and after a change. None stands for a default, or for a missing entry.

    The values may be secrets.
    """

    old: Any
    new: Any

    def __repr__(self) -> str:
        return "Difference(…)"


Differences = dict[str, Difference]


class ConfigDiff(NamedTuple):
    """The edited keys that are part of a version, and those that a rollback keeps."""

    version: Differences
    unversioned: Differences


def diff(old: ServiceConfig, new: ServiceConfig) -> ConfigDiff:
    workers = _compare(old.worker_memory_restart, new.worker_memory_restart)
    return ConfigDiff(
        diff_part(old.spec, new.spec) | diff_part(old.settings, new.settings),
        diff_part(old.data, new.data)
        | diff_part(old.operation, new.operation)
        | {f"process.{name}.max-memory-restart": edit for name, edit in workers.items()},
    )


def diff_part(old: Part, new: Part) -> Differences:
    """Like `diff`, for two specs, two groups of options, or two values with routes and `options`."""
    if old is new:
        return {}

    match old, new:
        case ServiceSpec(), ServiceSpec():
            return _diff_specs(old, new)
        case RouteSettings(), RouteSettings():
            return _diff_routes(old, new) | diff_part(vars(old)["options"], vars(new)["options"])
        case OptionGroup(), OptionGroup():
            return _diff_options(old, new)
    raise TypeError("the parts are of different kinds")


def diff_entries(old: ServiceSpec, new: ServiceSpec, field: str) -> Differences:
    """Return the entries of a collection that differ, by name. Their order has no effect on a replica."""
    edits = _compare(_index_entries(old, field), _index_entries(new, field))
    return dict(sorted(edits.items())) if field in PAIR_FIELDS else edits


def _compare(old: Mapping[str, Any], new: Mapping[str, Any]) -> Differences:
    return {
        name: Difference(old.get(name), new.get(name))
        for name in {**old, **new}
        if old.get(name) != new.get(name)
    }


def _make_difference(values: Iterable[Any], default: Any) -> Difference:
    return Difference(*(None if value == default else value for value in values))


def _diff_specs(old: ServiceSpec, new: ServiceSpec) -> Differences:
    # What a Procfile has contributed belongs to the code.
    old, new = strip_procfile(old), strip_procfile(new)

    edits: Differences = {}
    for field, key in KEY_BY_SPEC_FIELD.items():
        values = getattr(old, field), getattr(new, field)
        if values[0] == values[1]:
            continue

        if field in (*PAIR_FIELDS, "processes", "cron"):
            edits |= {f"{key}.{name}": edit for name, edit in diff_entries(old, new, field).items()}
        else:
            edits[key] = _make_difference(values, getattr(_build_default_spec(), field))
    return edits


@cache
def _build_default_spec() -> ServiceSpec:
    return Settings.model_validate({"backend": "process"}).service_spec()


def _index_entries(spec: ServiceSpec, field: str) -> dict[str, Any]:
    """Return a collection's entries for comparison. A process type's replica count affects no replica."""
    if field == "processes":
        return {
            process.name: {**dict(process), "env": dict(process.env), "replicas": None}
            for process in spec.processes
            if process != ProcessSpec(name=process.name, replicas=process.replicas)
        }
    return {job.name: job for job in spec.cron} if field == "cron" else dict(getattr(spec, field))


def _diff_routes(old: RouteSettings, new: RouteSettings) -> Differences:
    if old.has_same_routes(new):
        return {}

    edits = _compare(
        *({key: getattr(routes, name) or None for name, key in ROUTE_KEYS.items()} for routes in (old, new))
    )

    # No key names the combinations that are left out, so they count as an edit of the main one.
    return edits or {"host" if old.hosts else "path": Difference(old.routes, new.routes)}


def _diff_options(old: OptionGroup, new: OptionGroup) -> Differences:
    edits: Differences = {}
    tables: Differences = {}
    for name in old.list_edited(new):
        values = getattr(old, name), getattr(new, name)
        if name == ROUTE_OPTION:
            tables = _diff_route_tables(*values)
        else:
            edits[to_key(name)] = _make_difference(values, type(old).model_fields[name].default)
    return edits | tables


def _diff_route_tables(old: RouteTables, new: RouteTables) -> Differences:
    edits: Differences = {}
    for path in {**old, **new}:
        tables = old.get(path, EMPTY_TABLE), new.get(path, EMPTY_TABLE)
        values = ({name: table.select_values(name) for name in table.list_main_fields()} for table in tables)
        edits |= {format_route_key(path, name): edit for name, edit in _compare(*values).items()}
    return edits
