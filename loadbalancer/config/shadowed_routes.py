"""Finds the keys of route tables that have no effect, because another service gets their requests. No I/O.

The proxy first chooses a service, and then applies only that service's tables. `allow` and passwords are left
to the plan, which refuses a service that takes their requests without protection.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.raw_options import PROTECTING_OPTIONS
from loadbalancer.config.route_owners import RouteOwners
from loadbalancer.config.services import RoutedService, ServiceSettings, format_route
from loadbalancer.config.stored_routes import ROUTE_OPTION, format_route_key
from loadbalancer.config.values.lists import to_list
from loadbalancer.config.values.route_paths import is_below, may_cover

_LIMIT = "rate_limit"


class ShadowedKey(NamedTuple):
    """A key of one service's route table, which does not apply to the requests that another service gets.

    Args:
        path: The path of the table.
        field: The key, as a field of `RouteTableOptions`.
        taken: The host and the path of those requests. The path is the table's own, or lies below it.
        is_whole_route: Whether `taken` is a route of the other service, rather than a path below one.
    """

    service: str
    path: str
    field: str
    other: str
    taken: RouteKey
    is_whole_route: bool

    def describe(self) -> str:
        """Return the notice about this key."""
        key = f"{format_route_key(self.path, self.field)} of {self.service}"
        cause = f"{format_route(self.taken)}, because the service {self.other} gets those requests"
        table = f'the table {ROUTE_OPTION}."{self.path}" of {self.other}'

        # With `strip-path`, a table for the service's whole path cannot have a limit, but the service can.
        place = f"the service {self.other}" if self.is_whole_route and self.field == _LIMIT else table
        return f"{key} has no effect on {cause}; copy it to {place}"


def check_shadowed_keys(services: Sequence[ServiceSettings]) -> list[str]:
    """Return a notice for each shadowed key among the services of one configuration."""
    if not any(service.settings.route for service in services):
        return []

    options = {service.name: service.settings for service in services}
    return [key.describe() for key in find_shadowed_keys(services, options)]


def find_shadowed_keys(
    services: Iterable[RoutedService], options: Mapping[str, RequestOptions]
) -> Iterator[ShadowedKey]:
    """Yield the keys that another service shadows without having them too.

    Args:
        options: The options of each service, by its name.
    """
    owners = RouteOwners(services)

    for service in {service.name: service for service in owners.by_route.values()}.values():
        for path, table in options[service.name].route.items():
            fields = [field for field in table.list_main_fields() if field not in PROTECTING_OPTIONS]
            for taken, other in _list_taken_routes(owners, service, path) if fields else ():
                for field in fields:
                    # A limit is meant for the services below its path too. Headers and redirects are not.
                    is_meant = field == _LIMIT or taken[1] == path.rstrip("/")

                    if is_meant and not _has_key(options[other], taken[1], field, getattr(table, field)):
                        is_whole_route = taken[1] in owners.list_paths(taken[0])
                        yield ShadowedKey(service.name, path, field, other, taken, is_whole_route)


def _list_taken_routes(
    owners: RouteOwners[RoutedService], service: RoutedService, path: str
) -> Iterator[tuple[RouteKey, str]]:
    """Yield each host and path within a table of `service` that another service gets, with its name."""
    path = path.rstrip("/")
    prefixes = {prefix for _, prefix in service.routes}

    for host in sorted({host for host, _ in owners.by_route}):
        # If another service has the whole host, the table is about a different site.
        if not any(owners.find((host, prefix)) is service for prefix in prefixes):
            continue

        below = [prefix for prefix in owners.list_paths(host) if may_cover(path or "/", prefix)]
        for taken in sorted({path, *below}):
            if (owner := owners.find((host, taken))) is not None and owner is not service:
                yield (host, taken), owner.name


def _has_key(options: RequestOptions, path: str, field: str, value: Any) -> bool:
    """Return whether a service does at a path what a key of another service's table says."""
    routes = options.route

    # A limit counts with any value, because the two services may well have different capacities.
    if field == _LIMIT:
        tables = [table for route, table in routes.items() if may_cover(route, path)]
        return any(getattr(table, field) for table in (options, *tables))

    tables = [table for route, table in routes.items() if is_below(path, route)]
    present = {entry for table in (options, *tables) for entry in to_list(getattr(table, field, None) or ())}
    return present.issuperset(to_list(value))
