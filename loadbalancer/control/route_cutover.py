"""Decides which service owns each route while a new configuration is being applied. No I/O.

A route moves to its new service only when that service can handle it:

- A service receives its routes once it is serving with its desired options. A route that no service handles
  yet is assigned earlier, so that its requests queue until the service is ready.
- A service keeps an old route until it has all its new routes and the old route's next owner is serving.

Access controls take precedence over availability. An added or stricter control applies immediately, and a
route moves immediately to a service with stricter controls. A removed control stays active until the replicas
run with the new options, because a failed deployment would otherwise leave the old version unprotected.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any

from loadbalancer.config.access_controls import is_stricter, merge_access
from loadbalancer.config.services import RouteKey, expand_routes
from loadbalancer.control.desired_state import DesiredServices, ServiceEntry, index_by_name


@dataclass(frozen=True, slots=True)
class ServiceProgress:
    """How far a service has got in applying a configuration change.

    Args:
        options: The options that the service's fleet last accepted.
        is_deployed: Whether the replicas already run with those options.
        is_serving: Whether a replica is in rotation, or the desired replica count is zero.
    """

    options: dict[str, Any]
    is_deployed: bool
    is_serving: bool


def compute_cutover(
    desired: DesiredServices, get_progress: Callable[[str], ServiceProgress | None]
) -> Generator[None, None, DesiredServices]:
    """Return a copy of `desired` whose `services` field has the options and routes that should be active now,
    given each service's progress.

    This is a generator that yields between services, so that the caller can let other tasks run.

    Args:
        get_progress: Returns the progress of the named service, or None if the service has not started.
    """
    active, targets = index_by_name(desired.services), index_by_name(desired.wanted)
    owners = {route: service.name for service in desired.services for route in service.routes}
    yield
    target_routes = {service.name: service.routes for service in desired.wanted}
    served, upcoming = _RouteSet(owners), _RouteSet(chain(*target_routes.values()))
    yield
    released = [route for route, name in owners.items() if route not in target_routes.get(name, ())]
    wider = {parent for route in released for parent in upcoming.find_covering(route)}
    entries = []
    previous_owners = dict(owners)
    for name in {**targets, **active}:
        yield
        progress, entry = get_progress(name), targets.get(name)
        is_current = (
            progress is not None
            and entry is not None
            and progress.options == entry.options
            and progress.is_deployed
        )
        if entry is None or (name in active and not is_current):
            entry = active[name]
        elif progress is not None and is_current and progress.is_serving:
            owners.update(dict.fromkeys(target_routes[name], name))
        else:
            free = [route for route in target_routes[name] if route not in wider and not served.covers(route)]
            owners.update(dict.fromkeys(free, name))
        if not is_current:
            options = entry.options if progress is None else progress.options
            access = merge_access(entry.access, targets.get(name, entry).access)
            entry = entry.with_options(options, merge_access(options, access))
        entries.append(entry)
    yield from _move_protected_routes(owners, previous_owners, index_by_name(entries), targets)
    missing = {route: name for name in targets for route in target_routes[name] if owners.get(route) != name}
    awaited, waiting = _RouteSet(missing), set(missing.values())
    inherited = {parent for route in missing for parent in served.find_covering(route)}
    retained: dict[str, list[RouteKey]] = defaultdict(list)
    for route, name in owners.items():
        yield
        if (
            route in target_routes.get(name, ())
            or name in waiting
            or route in inherited
            or awaited.covers(route)
        ):
            retained[name].append(route)
    services = []
    for entry in entries:
        yield
        services.append(_with_routes(entry, retained[entry.name]))
    return desired.model_copy(update={"services": tuple(services)})


def _move_protected_routes(
    owners: dict[RouteKey, str],
    previous_owners: dict[RouteKey, str],
    active: dict[str, ServiceEntry],
    targets: dict[str, ServiceEntry],
) -> Generator[None, None, None]:
    """Give a route to its new service immediately if that service has stricter access controls than the
    route's previous service.

    Requests meant for the stricter service then never reach the less protected one. `owners`, which maps
    routes to service names, is updated in place.
    """
    desired = {route: name for name, entry in targets.items() for route in entry.routes}
    before, after = _RouteSet(previous_owners), _RouteSet(desired)
    for route in {**previous_owners, **desired}:
        if owners.get(route) == desired.get(route):
            continue
        yield
        old, new = before.find_route(route), after.find_route(route)
        if old is None or new is None:
            continue
        if is_stricter(targets[desired[new]].access, active[previous_owners[old]].access):
            owners.pop(route, None)
            owners[new] = desired[new]


def _with_routes(entry: ServiceEntry, routes: Sequence[RouteKey]) -> ServiceEntry:
    """Return a copy of a service's entry that has exactly these routes."""
    if set(entry.routes) == set(routes):
        return entry
    hosts, paths = entry.hosts, entry.paths
    if routes:
        hosts = tuple(dict.fromkeys(host for host, _ in routes))
        paths = tuple(dict.fromkeys(path or "/" for _, path in routes))
        hosts, paths = (() if hosts == ("",) else hosts), (() if paths == ("/",) else paths)
    excluded = tuple(route for route in expand_routes(hosts, paths) if route not in routes)
    return entry.model_copy(update={"hosts": hosts, "paths": paths, "without": excluded})


class _RouteSet:
    """A set of routes that supports matching by wildcard host and path prefix."""

    def __init__(self, routes: Iterable[RouteKey]) -> None:
        self._routes = set(routes)

    def find_covering(self, route: RouteKey) -> list[RouteKey]:
        """Return every route in the set that would match a request for the host and path of `route`,
        including wildcard hosts and shorter path prefixes.
        """
        host, path = route
        parts = path.split("/")
        paths = ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]
        hosts = (host, f"*.{host.partition('.')[2]}", "")
        return [
            (candidate, parent)
            for candidate in hosts
            for parent in paths
            if (candidate, parent) in self._routes
        ]

    def find_route(self, route: RouteKey) -> RouteKey | None:
        """Return the route in the set that best matches the host and path of `route`, or None if none
        matches. The most specific host wins, and then the longest path.
        """
        covering = self.find_covering(route)
        same_host = [candidate for candidate in covering if candidate[0] == covering[0][0]]
        return same_host[-1] if same_host else None

    def covers(self, route: RouteKey) -> bool:
        """Return whether any route in the set would match a request for the host and path of `route`."""
        return bool(self._routes) and bool(self.find_covering(route))
