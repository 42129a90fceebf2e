"""Reads route tables in their JSON form, in which the option `route` maps each path to its keys. No I/O."""

from collections.abc import Mapping
from typing import Any

from loadbalancer.api.advice import format_keys

Routes = dict[str, dict[str, Any]]

ROUTE_OPTION = "route"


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
