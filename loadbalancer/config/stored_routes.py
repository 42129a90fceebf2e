"""Reads, compares and merges route tables in the JSON form in which the desired state stores them. No I/O.

The option `route` maps each path to the keys of its table that differ from their defaults. Each of those keys
is compared and merged on its own, as a key of the service is.
"""

from collections.abc import Iterator, Mapping
from typing import Annotated, Any

from pydantic import AfterValidator, PlainSerializer

from loadbalancer.api.advice import format_keys
from loadbalancer.config.values.route_paths import list_guarded_entries, list_page_aliases

Routes = dict[str, dict[str, Any]]

ROUTE_OPTION = "route"

HIDDEN_OPTION = "private_for_routes"
"""The stored option that lists the entries which `hide_routes` has added to `private`."""

_USERS_FILE = "basic_auth_file"

_MAIN_KEYS = {"rate_burst": "rate_limit", _USERS_FILE: "basic_auth"}
"""The keys that only make sense together with another one, and go by its name. Any other key stands alone."""


def get_routes(options: Mapping[str, Any]) -> Routes:
    """Return the table of each route among a service's options."""
    return options.get(ROUTE_OPTION) or {}


def with_routes(options: Mapping[str, Any], routes: Routes) -> dict[str, Any]:
    """Return the options with these routes instead of their own. Empty tables are not stored."""
    others = {name: value for name, value in options.items() if name != ROUTE_OPTION}
    tables = {path: table for path, table in routes.items() if table}
    return others | {ROUTE_OPTION: tables} if tables else others


def format_route_key(path: str, field: str) -> str:
    """Return a key of a route as a user writes it, such as `route."/admin".basic-auth`."""
    key = format_keys([field.replace("_", "-")])
    return f'{ROUTE_OPTION}."{path}".{key}'


def list_main_keys(*tables: Mapping[str, Any]) -> list[str]:
    """Return the keys that any of these route tables has, apart from those that go by another one's name."""
    return [*dict.fromkeys(_MAIN_KEYS.get(key, key) for table in tables for key in table)]


def diff_route_tables(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """Return the keys of routes in which two sets of options differ."""
    old, new = get_routes(before), get_routes(after)
    return [
        format_route_key(path, key)
        for path in old | new
        for key in list_main_keys(old.get(path, {}), new.get(path, {}))
        if _select(old, path, key) != _select(new, path, key)
    ]


def merge_route_edits(
    current: Mapping[str, Any], before: Mapping[str, Any], after: Mapping[str, Any]
) -> Routes:
    """Three-way merge: return the routes of the `current` options with the edits from `before` to `after`."""
    sources = get_routes(current), get_routes(before), get_routes(after)
    merged: Routes = {}

    for path in sources[0] | sources[2]:
        merged[path] = {}
        for key in list_main_keys(*(routes.get(path, {}) for routes in sources)):
            present, old, new = (_select(routes, path, key) for routes in sources)
            is_edited = old != new

            # The contents of a users file matter only to a route that still reads that file.
            if _USERS_FILE in present and _USERS_FILE in new:
                file = new[_USERS_FILE]
                is_edited = file == present[_USERS_FILE] or file != old.get(_USERS_FILE)

            merged[path] |= new if is_edited else present
    return merged


def _select(routes: Routes, path: str, main_key: str) -> dict[str, Any]:
    return {key: value for key, value in routes.get(path, {}).items() if _MAIN_KEYS.get(key, key) == main_key}


def iter_users_files(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the absolute path of each file on the server from which a route reads its users."""
    return (table[_USERS_FILE] for table in get_routes(options).values() if _USERS_FILE in table)


def replace_route_users(options: Mapping[str, Any], file: str, users: list[str]) -> dict[str, Any]:
    """Return the options with `users` in each route that reads its users from `file`."""
    routes = {
        path: table | {"basic_auth": users} if table.get(_USERS_FILE) == file else table
        for path, table in get_routes(options).items()
    }
    return with_routes(options, routes)


def hide_routes(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options in the form that earlier releases can read safely."""
    return _hide_fragments(_hide_protected_paths(options))


def reveal_routes(options: dict[str, Any]) -> dict[str, Any]:
    """Undo `hide_routes`. An earlier release may have rewritten the options meanwhile."""
    return _reveal_protected_paths(_reveal_fragments(options))


def _hide_protected_paths(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with the path of each protected route added to `private`.

    Release 1.12 and earlier ones ignore `route`. After a downgrade or as a standby, they would serve such a
    path to everybody. With these entries, they serve it to nobody. `private` cannot name the root, so the
    loader refuses a protected route for the home page.
    """
    private = options.get("private", ())
    entries = (
        entry
        for path, table in get_routes(options).items()
        if table.get("allow") or table.get("basic_auth")
        for entry in (*list_guarded_entries(path), *list_page_aliases(path))
    )
    hidden = [entry for entry in dict.fromkeys(entries) if entry not in private and entry != "/"]
    return options | {"private": [*private, *hidden], HIDDEN_OPTION: hidden} if hidden else options


def _reveal_protected_paths(options: dict[str, Any]) -> dict[str, Any]:
    """Undo `_hide_protected_paths`. An entry stays in `private` unless its route is still there."""
    if HIDDEN_OPTION not in options:
        return options

    revealed = {name: value for name, value in options.items() if name not in (HIDDEN_OPTION, "private")}
    hidden = {*options[HIDDEN_OPTION]} & {*_hide_protected_paths(revealed).get(HIDDEN_OPTION, ())}
    private = [entry for entry in options.get("private", ()) if entry not in hidden]
    return revealed | {"private": private} if private else revealed


def _hide_fragments(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options with the fragment of each redirect moved to the path of a further route.

    Release 1.13 cannot load a service that has a redirect to `/#pricing`, or an option that it does not know.
    But it keeps a route such as `/plans#pricing`, which no request matches, and redirects `/plans` to `/`.
    """
    routes = {}
    for path, table in get_routes(options).items():
        target, mark, fragment = table.get("redirect", "").partition("#")
        if mark:
            routes[path] = table | {"redirect": target}
            routes[f"{path}#{fragment}"] = {"redirect": target}
    return with_routes(options, get_routes(options) | routes) if routes else options


def _reveal_fragments(options: dict[str, Any]) -> dict[str, Any]:
    """Undo `_hide_fragments`. A fragment is dropped if its redirect has got another target."""
    stored = get_routes(options)
    routes = {path: table for path, table in stored.items() if "#" not in path}

    for name in stored.keys() - routes.keys():
        path, _, fragment = name.partition("#")
        target = stored[name].get("redirect")
        if target and routes.get(path, {}).get("redirect") == target:
            routes[path] = routes[path] | {"redirect": f"{target}#{fragment}"}
    return options if routes == stored else with_routes(options, routes)


StoredOptions = Annotated[
    dict[str, Any], AfterValidator(reveal_routes), PlainSerializer(hide_routes, when_used="json")
]
"""The type of a field that stores a service's options, which an earlier release may come to read."""
