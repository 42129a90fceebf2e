"""Reads, compares and merges route tables in the JSON form in which the desired state stores them. No I/O.

The option `route` maps each path to the keys of its table that differ from their defaults. Each of those keys
is compared and merged on its own, as a key of the service is.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from loadbalancer.api.advice import format_keys

Routes = dict[str, dict[str, Any]]

ROUTE_OPTION = "route"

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
