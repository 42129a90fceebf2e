"""Says whether each key of a change is added, changed or removed. No I/O."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from loadbalancer.api.plan import KeyEdit
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.options.routes import ROUTE_KEYS
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.stored_routes import format_route_key, get_routes
from loadbalancer.platform.plan.desired_state import ServiceEntry
from loadbalancer.platform.state.config_merge import collect_fields

_NUMERIC_DEFAULTS = {
    to_key(name): field.default
    for name, field in ServiceOptions.model_fields.items()
    if type(field.default) in (int, float) and field.default
}
"""The keys that have a number even if no file sets them."""


class KeyValues(NamedTuple):
    """Where the keys of a service are looked up, on one side of a change.

    Args:
        entry: Its configuration.
        spec: The spec of its version, which `deploy` and `rollback` can make differ from the configuration.
        settings: The request settings of that version.
    """

    entry: ServiceEntry
    spec: ServiceSpec
    settings: RequestSettings


def list_key_edits(keys: Iterable[str], before: KeyValues, after: KeyValues) -> list[KeyEdit]:
    """Return what happens to each of the changed `keys`, which `api.plan.list_details` has listed."""
    old_spec, new_spec = _strip_derived(before.spec), _strip_derived(after.spec)
    old_fields, new_fields = collect_fields(old_spec), collect_fields(new_spec)
    old_version, new_version = _flatten(before.settings), _flatten(after.settings)
    old_file, new_file = _flatten(before.entry), _flatten(after.entry)

    edits = []
    for key in keys:
        # The default route comes and goes with the web process, although nobody has edited `path`.
        if key == "path" and old_spec.has_web != new_spec.has_web and old_file[key] == new_file[key]:
            continue
        if key == "web":
            edits += _list_web_edits(before.spec, after.spec)
            continue

        # A table without a command is no part of a version, and a Procfile may run a type without a table.
        if key.startswith("process.") and _keeps_process(key.removeprefix("process."), before, after):
            edits.append(KeyEdit(key=key, action="update"))
            continue

        # What runs is the better witness, but only the configuration has the keys outside a version.
        sources = (
            (old_version.get(key), new_version.get(key)),
            (old_fields.get(key), new_fields.get(key)),
            (old_file.get(key), new_file.get(key)),
        )
        old, new = next((pair for pair in sources if pair[0] != pair[1]), (True, True))
        edits.append(_make_edit(key, old, new))
    return edits


def _keeps_process(name: str, before: KeyValues, after: KeyValues) -> bool:
    return before.spec.get_process(name) is not None and name in after.entry.options.get("process", {})


def _list_web_edits(old: ServiceSpec, new: ServiceSpec) -> list[KeyEdit]:
    """Return what happens to the web process. A Procfile may have none, and a plan does not read it."""
    if old.has_web == new.has_web:
        return []
    if old.has_web:
        return [KeyEdit(key="web", action="remove")]
    return [KeyEdit(key="procfile.web" if new.procfile and not new.command else "web", action="add")]


def _strip_derived(spec: ServiceSpec) -> ServiceSpec:
    """Return `spec` without what no key has set: a Procfile's commands, and the name of an uploaded image."""
    spec = strip_procfile(spec)
    return spec.model_copy(update={"image": ""}) if spec.code and spec.image else spec


def _flatten(source: ServiceEntry | RequestSettings) -> dict[str, Any]:
    """Return the routes and the options that differ from their defaults, by their keys."""
    values = {to_key(name): value for name, value in source.options.items()}
    values |= {key: getattr(source, name) or None for name, key in ROUTE_KEYS.items()}
    for path, table in get_routes(source.options).items():
        values |= {format_route_key(path, name): value for name, value in table.items()}
    return values


def _make_edit(key: str, old: Any, new: Any) -> KeyEdit:
    # A default is not stored, so nobody knows whether the file had a line for it. The numbers are certain.
    if key in _NUMERIC_DEFAULTS and old is not new:
        old, new = (_NUMERIC_DEFAULTS[key] if value is None else value for value in (old, new))
        return KeyEdit(key=key, action="update", old=old, new=new)

    # A version does not store `start-first`, so a missing order does not mean that the key is missing.
    if key in ("code", "update-order") or (old is None) == (new is None):
        return KeyEdit(key=key, action="update")
    return KeyEdit(key=key, action="add" if old is None else "remove")
