"""Says whether each key of a change is added, changed or removed. No I/O."""

from collections.abc import Iterable
from typing import Any, NamedTuple

from loadbalancer.api.plan import KeyEdit
from loadbalancer.config.diff import diff_part
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.options.operation import DEFAULT_STOP_TIMEOUT_SECONDS
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.procfile import strip_procfile
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.platform.state.service_list import ServiceEntry

_NUMERIC_DEFAULTS = {
    to_key(name): field.default
    for name, field in ServiceOptions.model_fields.items()
    if type(field.default) in (int, float) and field.default
} | {"stop-timeout": DEFAULT_STOP_TIMEOUT_SECONDS}
"""The keys that have a number even if no file sets them."""

_DATA_KEYS = ("persist", "disposable", "shared-volume")
"""The keys with lists that hold no secrets."""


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

    # Only the file has the keys outside a version. For the others, `deploy` or `rollback` may have changed
    # what runs, and that counts.
    values = diff_part(before.entry, after.entry)
    values |= diff_part(old_spec, new_spec) | diff_part(before.settings, after.settings)

    edits = []
    for key in keys:
        # The default route comes and goes with the web process, although nobody has edited `path`.
        if key == "path" and old_spec.has_web != new_spec.has_web and before.entry.paths == after.entry.paths:
            continue

        if key == "web":
            edits += _list_web_edits(before.spec, after.spec)
        elif key not in values or _keeps_process(key, before, after):
            edits.append(KeyEdit(key=key, action="update"))
        else:
            edits.append(_make_edit(key, *values[key]))
    return edits


def _keeps_process(key: str, before: KeyValues, after: KeyValues) -> bool:
    """A table without a command is no part of a version, and a Procfile may run a type without a table."""
    kind, _, name = key.partition(".")
    return (
        kind == "process"
        and before.spec.get_process(name) is not None
        and name in after.entry.options.process
    )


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


def _make_edit(key: str, old: Any, new: Any) -> KeyEdit:
    # A default is not stored, so nobody knows whether the file had a line for it. The numbers are certain.
    if key in _NUMERIC_DEFAULTS:
        old, new = (_NUMERIC_DEFAULTS[key] if value is None else value for value in (old, new))
        return KeyEdit(key=key, action="update", old=old, new=new)

    if {type(old), type(new)} <= {int, float}:
        return KeyEdit(key=key, action="update", old=old, new=new)
    if key in _DATA_KEYS and old and new:
        return KeyEdit(key=key, action="update", old=[*old], new=[*new])

    # A version does not store `start-first`, so a missing order does not mean that the key is missing.
    if key in ("code", "update-order") or (old is None) == (new is None):
        return KeyEdit(key=key, action="update")
    return KeyEdit(key=key, action="add" if old is None else "remove")
