"""Decides which routes and access controls are active while a new configuration is being applied. No I/O.

A route moves to its new service only when that service can handle it:

- A service receives its routes once its change is done and it is serving. A route that no service handles yet
  is assigned earlier, so that its requests queue until the service is ready.
- A service keeps an old route until it has all its new routes and the old route's next owner is serving.

Access controls take precedence over availability. An added or stricter control applies immediately, and a
route moves immediately to a service with stricter controls. A removed control stays active until the change
is done, and afterwards for as long as a version that holds it is serving.

The functions are generators that yield between services and routes, so that other tasks can run.
"""

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from itertools import chain

from loadbalancer.config.access_controls import is_stricter, merge_access
from loadbalancer.config.services import RouteKey, expand_routes
from loadbalancer.control.change_status import ServiceProgress as ServiceProgress
from loadbalancer.control.desired_state import DesiredServices, ServiceEntry, index_by_name

_Owners = dict[RouteKey, str]
"""Maps each route to the name of its service."""


def compute_cutover(
    desired: DesiredServices, get_progress: Callable[[str], ServiceProgress]
) -> Generator[None, None, DesiredServices]:
    """Return a copy of `desired` whose `services` have the routes and access controls that should be active
    now, given the progress of each named service.
    """
    active = index_by_name(desired.services)
    wanted = index_by_name(desired.wanted)
    owners_before = _list_owners(desired.services)
    yield
    owners_wanted = _list_owners(desired.wanted)
    free_routes = yield from _find_free_routes(owners_before, owners_wanted)
    owners = dict(owners_before)
    entries = {}
    for name in {**wanted, **active}:
        yield
        progress = get_progress(name)
        if name in active:
            entries[name], is_done = _choose_entry(active[name], wanted.get(name), progress)
        else:
            entries[name] = wanted[name].model_copy(update={"is_new": True})
            is_done = False
        if is_done and progress.is_serving:
            owners.update(dict.fromkeys(wanted[name].routes, name))
        elif is_done or name not in active:
            # The service cannot take a route from another one yet, but queueing is better than a 404.
            owners.update({route: name for route in wanted[name].routes if route in free_routes})
    yield from _move_protected_routes(owners, owners_before, owners_wanted, entries, wanted)
    routes = yield from _drop_released_routes(owners, owners_before, owners_wanted)
    services = []
    for name, entry in entries.items():
        yield
        services.append(_with_routes(entry, routes[name]))
    return desired.model_copy(update={"services": tuple(services)})


def _list_owners(services: Iterable[ServiceEntry]) -> _Owners:
    return {route: service.name for service in services for route in service.routes}


def _choose_entry(
    active: ServiceEntry, wanted: ServiceEntry | None, progress: ServiceProgress
) -> tuple[ServiceEntry, bool]:
    """Return a service's entry with its access controls and held paths, and whether its change is done."""
    is_done = wanted is not None and progress.is_done and active.options == wanted.options
    if wanted is not None and is_done:
        entry = wanted
        access = wanted.access
    else:
        # The old version may serve for good if the change fails, so it loses no control. The new version may
        # already have replicas, so it gets its controls.
        entry = active
        access = merge_access(active.access, (wanted or active).access)
    entry = entry.with_options(entry.options, progress.add_held(access))
    if progress.change is not None:
        # The entry keeps a copy, because the record of a removed service is not loaded.
        held = tuple(path for path in progress.change.previous_paths if path not in entry.persistent_paths)
        if held != entry.held_paths:
            entry = entry.model_copy(update={"held_paths": held})
    is_new = active.is_new and not progress.is_serving
    return entry if entry.is_new == is_new else entry.model_copy(update={"is_new": is_new}), is_done


def _find_free_routes(before: _Owners, wanted: _Owners) -> Generator[None, None, set[RouteKey]]:
    """Return the wanted routes that would take no request away from a service that serves it now."""
    served = _RouteSet(before)
    upcoming = _RouteSet(wanted)
    yield
    # A route such as `*.example.com` is the next owner of a released `www.example.com`. Assigning it early
    # would make the old service let go of its route.
    released = [route for route, name in before.items() if wanted.get(route) != name]
    successors = {*chain.from_iterable(map(upcoming.find_covering, released))}
    yield
    return {route for route in wanted if not (route in before or route in successors or served.covers(route))}


def _move_protected_routes(
    owners: _Owners,
    before: _Owners,
    wanted: _Owners,
    active_entries: dict[str, ServiceEntry],
    wanted_entries: dict[str, ServiceEntry],
) -> Generator[None, None, None]:
    """Give a route to its new service immediately if that service has stricter access controls than the
    route's previous service.

    Requests meant for the stricter service then never reach the less protected one. `owners` is updated in
    place.
    """
    old_routes = _RouteSet(before)
    new_routes = _RouteSet(wanted)
    for route in {**before, **wanted}:
        if owners.get(route) == wanted.get(route):
            continue
        yield
        old = old_routes.find_route(route)
        new = new_routes.find_route(route)
        if old is None or new is None:
            continue
        if is_stricter(wanted_entries[wanted[new]].access, active_entries[before[old]].access):
            owners.pop(route, None)
            owners[new] = wanted[new]


def _drop_released_routes(
    owners: _Owners, before: _Owners, wanted: _Owners
) -> Generator[None, None, dict[str, list[RouteKey]]]:
    """Return the routes of each service: those in `owners`, without the old ones that nobody needs."""
    missing = {route: name for route, name in wanted.items() if owners.get(route) != name}
    waiting_services = {*missing.values()}
    awaited = _RouteSet(missing)
    standing_in = {*chain.from_iterable(map(_RouteSet(before).find_covering, missing))}
    routes: dict[str, list[RouteKey]] = defaultdict(list)
    for route, name in owners.items():
        yield
        # An old route stays while its service would otherwise be unreachable, and while it receives requests
        # that are meant for a route that has not moved yet, whether that one is narrower or wider.
        is_needed = name in waiting_services or route in standing_in or awaited.covers(route)
        if wanted.get(route) == name or is_needed:
            routes[name].append(route)
    return routes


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
