"""HTTP client for forward-auth subrequests. Each proxy server has one, with pooled connections."""

import asyncio
from collections.abc import Callable

from yarl import URL

from loadbalancer.config.options.middleware import SERVICE_URL_SCHEME
from loadbalancer.errors import MaintenanceError, NoReplicaError
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.middleware.auth_connections import (
    AuthConnectionPool,
    AuthResponse,
    AuthServiceError,
    AuthUnreachableError,
)
from loadbalancer.routing.origin import Origin
from loadbalancer.routing.upstream import Upstream
from loadbalancer.util.clock_and_random import new_token, precise_time

AUTH_TIMEOUT_SECONDS = 10.0
"""Timeout for a complete subrequest, including the wait for a connection."""


class ForwardAuthClient:
    """Sends subrequests to authentication services, without storing cookies or following redirects.

    Args:
        find_dispatcher: Returns the dispatcher of the managed service with a given name, or None.
    """

    def __init__(self, find_dispatcher: Callable[[str], Dispatcher | None]) -> None:
        self._find_dispatcher = find_dispatcher
        self._pools: dict[tuple[str, str, int | None, Origin | None], AuthConnectionPool] = {}

    async def get(self, url: URL, header_lines: bytes, host: bytes) -> AuthResponse:
        """Send a GET request with valid, formatted headers. `host` is used as the Host header if the URL
        names a managed service.

        Raises:
            AuthServiceError: No valid response arrived within the timeout.
        """
        deadline = asyncio.get_running_loop().time() + AUTH_TIMEOUT_SECONDS
        try:
            if url.scheme == SERVICE_URL_SCHEME:
                return await self._get_from_service(url, header_lines, host, deadline)
            request = _encode_request(url, header_lines, (url.host_port_subcomponent or "").encode())
            pool = self._get_pool(url.scheme, url.raw_host or "", url.port, None)
            return await pool.get(request, deadline)
        except TimeoutError:
            raise AuthServiceError(f"it did not respond within {AUTH_TIMEOUT_SECONDS:g} s") from None
        except (NoReplicaError, MaintenanceError) as error:
            raise AuthServiceError(str(error)) from None

    async def close(self) -> None:
        for pool in self._pools.values():
            pool.close()

    async def _get_from_service(
        self, url: URL, header_lines: bytes, host: bytes, deadline: float
    ) -> AuthResponse:
        """Send the subrequest to a replica of the managed authentication service that `url` names. If that
        replica is unreachable, retry once on another replica.

        The subrequest is counted in the authentication service's metrics.
        """
        dispatcher = self._find_dispatcher(url.host or "")
        if dispatcher is None:
            raise AuthServiceError(f"the service {url.host} has no route yet")

        retry_state, started_at = RetryState(new_token(8)), precise_time()
        dispatcher.metrics.in_flight += 1
        try:
            if (upstream := dispatcher.pick(retry_state)) is None:
                async with asyncio.timeout_at(deadline):
                    upstream = await dispatcher.wait_for_upstream(retry_state)

            try:
                response = await self._get_from_upstream(
                    retry_state, upstream, url, header_lines, host, deadline
                )
            except AuthUnreachableError:
                retry_state.tried = {upstream}
                if (fallback := dispatcher.pick(retry_state)) is None:
                    raise
                upstream = fallback
                response = await self._get_from_upstream(
                    retry_state, upstream, url, header_lines, host, deadline
                )
        finally:
            dispatcher.metrics.in_flight -= 1

        dispatcher.metrics.record_request(upstream.hostname, response.status, precise_time() - started_at)
        return response

    async def _get_from_upstream(
        self,
        retry_state: RetryState,
        upstream: Upstream,
        url: URL,
        header_lines: bytes,
        host: bytes,
        deadline: float,
    ) -> AuthResponse:
        retry_state.start_attempt(upstream)  # A draining replica must wait for its subrequests.
        server = upstream.origin
        if server is not None and not server.keeps_host:
            host = server.authority.encode()
        try:
            pool = self._get_pool("http", upstream.host, upstream.port, server)
            return await pool.get(_encode_request(url, header_lines, host), deadline)
        finally:
            upstream.release()

    def _get_pool(
        self, scheme: str, host: str, port: int | None, server: Origin | None
    ) -> AuthConnectionPool:
        key = scheme, host, port, server
        pool = self._pools.get(key)
        if pool is None:
            # Replicas come and go, and their pools would otherwise accumulate.
            self._pools = {other: kept for other, kept in self._pools.items() if not kept.is_unused}
            pool = AuthConnectionPool(URL.build(scheme=scheme, host=host, port=port), server)
            self._pools[key] = pool
        return pool


def _encode_request(url: URL, header_lines: bytes, host: bytes) -> bytes:
    return b"GET %b HTTP/1.1\r\nHost: %b\r\n%b\r\n" % (url.raw_path_qs.encode(), host, header_lines)
