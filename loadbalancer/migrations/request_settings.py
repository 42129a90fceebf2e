"""Compares and combines request settings by the rules of release 1.2.0. No I/O.

That release had no route tables, so the access controls are a flat mapping from option to value.
"""

from loadbalancer.migrations.formats import Json

_DENY_LISTS = ("forward_auth_header", "private")

_REQUIREMENTS = {
    "allow": "allow",
    "basic_auth": "basic_auth",
    "basic_auth_file": "basic_auth",
    "forward_auth": "forward_auth",
}
"""Maps each control that demands something of a client to the option that says whether it is on."""

_CONTROLS = (*_DENY_LISTS, *_REQUIREMENTS, "members_path", "skip_auth_preflight", "forward_auth_ignores_path")

_ROUTE_KEYS = {"hosts": "host", "paths": "path", "strip_path": "strip-path"}


def select_dropped_controls(current: Json, earlier: Json) -> Json:
    """Return the `earlier` access controls that `current` lacks entirely. Each entry of a deny list counts as
    a control of its own.
    """
    dropped = {name: earlier.get(name) for name, flag in _REQUIREMENTS.items() if not current.get(flag)}
    for name in _DENY_LISTS:
        dropped[name] = [entry for entry in earlier.get(name) or () if entry not in current.get(name, ())]

    # `members-path` makes the parent of that path private.
    hidden = [*current.get("private", ()), _get_members_prefix(current)]
    if (prefix := _get_members_prefix(earlier)) and prefix not in hidden:
        dropped["private"] = [prefix, *(dropped["private"] or ())]

    return {name: value for name, value in dropped.items() if value}


def _get_members_prefix(options: Json) -> str:
    path: str = options.get("members_path") or ""
    return path.rpartition("/")[0] or path


def add_dropped_controls(options: Json, earlier: Json) -> Json:
    """Return `options` with the `earlier` access controls that they lack."""
    dropped = select_dropped_controls(options, earlier)
    longer = {name: [*options.get(name, ()), *dropped[name]] for name in _DENY_LISTS if name in dropped}
    return options | dropped | longer


def replace_controls(options: Json, controls: Json) -> Json:
    return {name: value for name, value in options.items() if name not in _CONTROLS} | controls


def has_routes(settings: Json) -> bool:
    """Return whether any combination of a host and a path leads to the service."""
    hosts, paths = settings.get("hosts") or [""], settings.get("paths") or ["/"]
    excluded = _get_excluded_routes(settings)
    return any((host, path.rstrip("/")) not in excluded for host in hosts for path in paths)


def diff_settings(old: Json, new: Json) -> list[str]:
    """Return the keys of the configuration file in which two settings without their defaults differ."""
    keys = [key for name, key in _ROUTE_KEYS.items() if old.get(name) != new.get(name)]
    if not keys and _get_excluded_routes(old) != _get_excluded_routes(new):
        keys = ["host" if old.get("hosts") else "path"]

    before, after = old.get("options", {}), new.get("options", {})
    for name in before | after:
        if before.get(name) != after.get(name):
            keys.append("error-pages" if name == "error_page_contents" else name.replace("_", "-"))
    return [*dict.fromkeys(keys)]


def _get_excluded_routes(settings: Json) -> set[tuple[str, ...]]:
    return {tuple(route) for route in settings.get("without", ())}
