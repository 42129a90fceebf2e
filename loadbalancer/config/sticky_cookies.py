"""Warns of services that overwrite each other's sticky cookie. No I/O.

A browser keeps one cookie of a name for a whole host, and its value names a replica of only one service.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

from loadbalancer.config.route_owners import RouteOwners
from loadbalancer.config.services import RoutedService


def check_shared_cookies(
    services: Iterable[RoutedService], sticky: Mapping[str, str | None], subjects: Collection[str]
) -> Iterator[str]:
    """Yield a notice for each group of services that set the same cookie on one host.

    Args:
        sticky: The value of that option for each service, by name.
        subjects: The names of the services that the user is working on. Other groups get no notice.
    """
    cookies = {name: value for name, value in sticky.items() if value and not value.startswith("header:")}
    if len({*cookies.values()}) == len(cookies):
        return

    owners = RouteOwners(services)
    groups = set()
    for host in {host for host, _ in owners.by_route}:
        names_by_cookie = defaultdict(set)
        for path in owners.list_paths(host):
            if (owner := owners.find((host, path))) and owner.name in cookies:
                names_by_cookie[cookies[owner.name]].add(owner.name)
        groups |= {tuple(sorted(names)) for names in names_by_cookie.values() if len(names) > 1}

    for *others, last in sorted(groups):
        if any(name in subjects for name in (*others, last)):
            yield (
                f"the services {', '.join(others)} and {last} share a host and overwrite each other's sticky "
                f"cookie {cookies[last]}, so no client stays on its replica; give each its own name, as in "
                f'sticky = "lb-{last}"'
            )
