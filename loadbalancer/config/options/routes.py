"""The routes of a service, which say which requests it receives."""

from collections.abc import Collection, Sequence
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field

from loadbalancer.config.lints.names import describe_host
from loadbalancer.config.lints.paths import describe_prefix
from loadbalancer.config.values.traits import (
    Guide,
    Inheritance,
    Lint,
)

RouteKey = tuple[str, str]
"""A route as a (host, path prefix) pair. The prefix has no trailing slash, and an empty host matches any
host.
"""

ROUTE_KEYS = {"hosts": "host", "paths": "path", "strip_path": "strip-path"}
"""Maps the fields that define a service's routes to their keys in the configuration file."""


class RouteSettings(BaseModel):
    """Which requests go to a service. Routes are declared, stored and sent to proxy processes in this form.

    `loader.service_tables` validates what a user has written. `Settings` cannot inherit these keys, because
    its own `host` is the address to listen on.

    Args:
        hosts: Their order matters, because the others may redirect to the first.
        without: The combinations of a host and a path that are not routed to the service, in any order.
    """

    model_config = ConfigDict(frozen=True)

    hosts: Annotated[
        tuple[str, ...], Lint(describe_host), Inheritance.IF_REPEATED, Guide("guides/multiple-services.md")
    ] = Field(
        default=(),
        description="The service receives the requests for these hosts. In a wildcard such as "
        "`*.example.com`, the star stands for one label, and an exact host of another service wins. By "
        "default, the service matches every host.",
        examples=['host = ["shop.example.com", "shop.example.org"]'],
    )

    paths: Annotated[tuple[str, ...], Lint(describe_prefix), Guide("guides/multiple-services.md")] = Field(
        default=(),
        description="The service receives the requests below these path prefixes. A prefix matches whole "
        "segments, so `/api` matches `/api/users` but not `/apiary`. If several services of a host match, "
        "the longest prefix wins. By default, the service matches every path.",
        examples=['path = "/api"'],
    )

    strip_path: Annotated[bool, Guide("guides/multiple-services.md")] = Field(
        default=False,
        description="The load balancer removes the `path` prefix from each request, so `/api/users` reaches "
        "the replica as `/users`. It sends the prefix in the `X-Forwarded-Prefix` header.",
        examples=['path = "/api"\nstrip-path = true'],
    )

    without: tuple[RouteKey, ...] = ()

    @property
    def routes(self) -> list[RouteKey]:
        return expand_routes(self.hosts, self.paths, self.without)

    @property
    def route_fields(self) -> dict[str, Any]:
        """The fields of this class, for copying them into a subclass."""
        return {name: getattr(self, name) for name in RouteSettings.model_fields}

    def has_same_routes(self, other: "RouteSettings") -> bool:
        has_same_keys = all(getattr(self, name) == getattr(other, name) for name in ROUTE_KEYS)
        return has_same_keys and set(self.without) == set(other.without)


ROUTE_FIELDS = {key.replace("-", "_"): RouteSettings.model_fields[name] for name, key in ROUTE_KEYS.items()}
"""The declarations of the keys that define a service's routes, by the names that the loader gives to them."""


def expand_routes(
    hosts: Sequence[str], paths: Sequence[str], excluded: Collection[RouteKey] = ()
) -> list[RouteKey]:
    """Return every (host, path prefix) combination that is not in `excluded`. Empty `hosts` stands for any
    host, and empty `paths` for any path.
    """
    routes = ((host, path.rstrip("/")) for host in hosts or ("",) for path in paths or ("/",))
    return [route for route in routes if route not in excluded]
