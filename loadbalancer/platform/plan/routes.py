"""Decides which service has each route. No I/O.

A route belongs to the service whose live version names it. Two services disagree only while a route moves
between them, because they do not switch at the same instant. The route then stays with its old service until
the new one names it and serves, so it moves without a gap in either order.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from loadbalancer.config.options.routes import RouteKey
from loadbalancer.config.route_owners import list_covering_routes


@dataclass(frozen=True, slots=True)
class RouteClaim:
    """How one service relates to routes.

    Args:
        held: The routes that it has now.
        claimed: Those of its live version, or the configured ones if it has no version.
        configured: Those that its configuration names.
        awaited: Those that its change or rollback in progress will claim.
        former: Those of its previous version, if it has kept its new one although that change has failed.
        is_serving: Whether it can handle requests now.
        has_version: Whether it has a version, even one whose deployment may still fail.
        is_leaving: Whether its configuration is gone.
    """

    held: Collection[RouteKey] = ()
    claimed: Collection[RouteKey] = ()
    configured: Collection[RouteKey] = ()
    awaited: Collection[RouteKey] = ()
    former: Collection[RouteKey] = ()
    is_serving: bool = True
    has_version: bool = True
    is_leaving: bool = False


@dataclass(frozen=True, slots=True)
class TakenRoutes:
    """The routes that a rollback cannot give back to a service.

    Args:
        routes: The routes of the other services.
        hosts: The hosts that only other projects serve. A path below one would take some of their requests.
    """

    routes: Collection[RouteKey]
    hosts: Collection[str]

    def __contains__(self, route: object) -> bool:
        return route in self.routes or (isinstance(route, tuple) and route[0] in self.hosts)


def assign_routes(claims: Mapping[str, RouteClaim]) -> dict[str, list[RouteKey]]:
    """Return the routes of each service, by name."""
    holders = {route: name for name, claim in claims.items() for route in claim.held}
    owners = {route: name for route, name in holders.items() if route in claims[name].claimed}

    released = [route for route in holders if route not in owners]

    # A first version may have taken a part of another service's requests before it was withdrawn.
    for route, name in holders.items():
        if not claims[name].has_version and not _is_free(route, name, holders, released):
            owners.pop(route, None)

    for name, claim in claims.items():
        for route in claim.claimed:
            if holders.get(route) == name:
                continue
            if route in owners:
                may_take = _prevails(route, claim, claims[owners[route]])
            else:
                may_take = claim.is_serving or _is_free(route, name, holders, released)
            if may_take:
                owners[route] = name

    # A database keeps its new version when a change fails. A route that it has passed to a service which has
    # returned to its old version is then named by neither, and must go back to where it was.
    configured_routes = {route for claim in claims.values() for route in claim.configured}
    for name, claim in claims.items():
        for route in configured_routes.intersection(claim.former):
            owners.setdefault(route, name)

    # A route that nobody claims stays with its service as long as its requests are meant for another one
    # that cannot take them yet.
    released = [route for route in released if route not in owners]
    if released:
        expected = _list_expected(claims, owners, include_configured=False)
        configured = _list_expected(claims, owners, include_configured=True)
        for route in released:
            name = holders[route]
            # A removed service has no new version that the route could harm, so it also covers for a service
            # whose change has failed. A service that will roll back to this route keeps it too.
            covers_failure = claims[name].is_leaving or route in claims[name].awaited
            others = configured if covers_failure else expected
            if any(other != name and overlap(route, wanted) for wanted, other in others):
                owners[route] = name

    routes: dict[str, list[RouteKey]] = defaultdict(list)
    for route, name in owners.items():
        routes[name].append(route)
    return {name: routes[name] for name in claims}


def _prevails(route: RouteKey, challenger: RouteClaim, owner: RouteClaim) -> bool:
    """Return whether a service takes a route from another one that also claims it.

    The configuration decides, so that the route does not move back and forth. A service whose first version
    has been withdrawn gives the route back.
    """
    if not challenger.is_serving:
        return False
    return not owner.has_version or (route in challenger.configured and route not in owner.configured)


def _is_free(
    route: RouteKey, name: str, holders: Mapping[RouteKey, str], released: Iterable[RouteKey]
) -> bool:
    """Return whether a route would take no request away from another service.

    Such a route is assigned before its service can handle it, because waiting is better than a 404.
    """
    if any(holders.get(wider, name) != name for wider in list_covering_routes(route)):
        return False

    # `*.example.com` is the next owner of a released `www.example.com`. Assigning it early would make the old
    # service let go of its route.
    return not any(
        holders[narrower] != name and route in list_covering_routes(narrower) for narrower in released
    )


def _list_expected(
    claims: Mapping[str, RouteClaim], owners: Mapping[RouteKey, str], *, include_configured: bool
) -> list[tuple[RouteKey, str]]:
    """Return each route that a service is waiting for, with the name of that service."""
    expected = []
    for name, claim in claims.items():
        routes = {*claim.claimed, *claim.awaited, *(claim.configured if include_configured else ())}
        expected += [(route, name) for route in routes if owners.get(route) != name]
    return expected


def overlap(first: RouteKey, second: RouteKey) -> bool:
    """Return whether one route matches all requests of the other, through a wildcard or a shorter prefix."""
    return first in list_covering_routes(second) or second in list_covering_routes(first)
