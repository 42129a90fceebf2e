"""Finds the passwords that a browser may send to a service, because another service of its host has asked."""

from collections import defaultdict
from collections.abc import Sequence

from loadbalancer.config.route_owners import RouteOwners
from loadbalancer.config.services import ServiceSettings
from loadbalancer.proxy.middleware.chain import collect_users


def collect_host_users(services: Sequence[ServiceSettings]) -> dict[str, frozenset[str]]:
    """Return, by service name, the `NAME:HASH` lines of the other services that share a host with it."""
    users = {service.name: lines for service in services if (lines := collect_users(service))}
    if not users:
        return {}

    owners = RouteOwners(services)
    neighbors: dict[str, set[str]] = defaultdict(set)
    for host in {host for host, _ in owners.by_route}:
        sharing = owners.list_services(host)
        with_users = {service.name for service in sharing} & users.keys()
        for service in sharing:
            # The load balancer of a protected Compose project may ask for the same password.
            if not service.settings.protected_upstream_paths:
                neighbors[service.name] |= with_users

    return {
        name: frozenset(line for other in others if other != name for line in users[other])
        for name, others in neighbors.items()
    }
