"""IP allowlist middleware (`--allow`)."""

from collections.abc import Iterable

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.local_response import LocalResponse, failure_response
from loadbalancer.proxy.message.trusted_proxies import NetworkSet
from loadbalancer.proxy.middleware.base import MiddlewareContext, RequestMiddleware


class IpAllowlist(RequestMiddleware):
    """Rejects clients outside the allowed networks with 403.

    Behind a trusted proxy, the original client's address is checked instead of the proxy's.

    Args:
        networks: IP addresses, and networks in CIDR notation.
    """

    name = "allow"

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = NetworkSet(networks)

    def on_request(self, context: MiddlewareContext) -> LocalResponse | None:
        client = context.request.identity.client
        return (
            None
            if self._networks.contains(client)
            else failure_response(
                403, f"the address {client} is not allowed", code=ErrorCode.ADDRESS_NOT_ALLOWED
            )
        )
