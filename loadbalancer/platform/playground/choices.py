"""The policies and the rings that the page offers.

The page sends only names. A user's file is a choice if the service is configured with it, so no request to
the playground can make the load balancer read or run anything else.
"""

from collections.abc import Iterable

from loadbalancer.routing.routing_file import RoutingFile


def get_choice_name(value: str | RoutingFile) -> str:
    """Return the name under which the page shows a value of `policy` or `ring`."""
    return value if isinstance(value, str) else value.name


def list_choices(built_in: Iterable[str], configured: str | RoutingFile) -> list[str]:
    return list(dict.fromkeys([*built_in, get_choice_name(configured)]))
