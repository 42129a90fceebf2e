"""Carries questions to authentication services, on kept connections. One lane has one client."""

import asyncio
import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from yarl import URL

from loadbalancer.errors import MaintenanceError, NoReplicaError
from loadbalancer.proxy.head import Header
from loadbalancer.proxy.route import Route
from loadbalancer.proxy.router import KEPT_ALIVE, Router
from loadbalancer.routing.upstream import Upstream
from loadbalancer.service.front import OWN_SERVICE
from loadbalancer.surroundings import new_token, precise_time

if TYPE_CHECKING:
    import aiohttp

PATIENCE = 10.0
"""Seconds for a whole answer, with the waiting for a connection."""

CONNECTIONS = 128
"""Maximum number of connections to one address."""

LONGEST_BODY = 1 << 20
"""Maximum bytes of the body of an answer, such as a page for signing in."""

LONGEST_HEADER = 32 * 1024
"""Maximum bytes of one of its headers. Tokens with many groups are long."""


_CONTROL = re.compile(rb"[\0-\x08\n-\x1f\x7f]").search


class NoDecisionError(Exception):
    """The service has given no valid answer. The text is for the log."""


class _UnreachedError(NoDecisionError):
    """The connection has failed, so another replica may answer."""


class Decision(NamedTuple):
    """The answer of an authentication service."""

    status: int
    headers: Sequence[Header]
    body: bytes


class AuthClient:
    """Asks authentication services. It keeps no cookie, and follows no redirect.

    Args:
        router_of: Returns the router of an own service by its name; None: there is no such service.
    """

    def __init__(self, router_of: Callable[[str], Router | None]) -> None:
        self._router_of = router_of
        self._session: aiohttp.ClientSession | None = None

    async def get(self, url: URL, headers: Sequence[Header], host: bytes) -> Decision:
        """Send a GET. `host`: the value of Host if the URL names an own service.

        Raises:
            NoDecisionError: There is no valid answer in time.
        """
        try:
            async with asyncio.timeout(PATIENCE):
                if url.scheme == OWN_SERVICE:
                    return await self._from_own(url, [(b"Host", host), *headers])
                return await self._get(url, headers)
        except TimeoutError:
            raise NoDecisionError(f"it did not answer within {PATIENCE:g} s") from None
        except (NoReplicaError, MaintenanceError) as error:
            raise NoDecisionError(str(error)) from None

    async def close(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()

    async def _from_own(self, url: URL, headers: Sequence[Header]) -> Decision:
        """Ask a replica, and if that one is gone, another. A question counts as a request of the service."""
        router = self._router_of(url.host or "")
        if router is None:
            raise NoDecisionError(f"the service {url.host} has no address yet")
        route, began = Route(new_token(8)), precise_time()
        router.metrics.in_flight += 1
        try:
            upstream = router.pick(route) or await router.wait(route)
            try:
                decision = await self._from_replica(route, upstream, url, headers)
            except _UnreachedError:
                route.tried = {upstream}
                if (another := router.pick(route)) is None:
                    raise
                upstream, decision = another, await self._from_replica(route, another, url, headers)
        finally:
            router.metrics.in_flight -= 1
        router.metrics.count(upstream.hostname, decision.status, precise_time() - began)
        return decision

    async def _from_replica(
        self, route: Route, upstream: Upstream, url: URL, headers: Sequence[Header]
    ) -> Decision:
        route.claim(upstream)  # A replica that leaves waits for its questions.
        try:
            return await self._get(
                url.with_scheme("http").with_host(upstream.host).with_port(upstream.port), headers
            )
        finally:
            upstream.release()

    async def _get(self, url: URL, headers: Sequence[Header]) -> Decision:
        import aiohttp  # It takes 10 MB, which a worker without this rule is spared.

        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    limit=0, limit_per_host=CONNECTIONS, keepalive_timeout=KEPT_ALIVE
                ),
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),
                auto_decompress=False,
                timeout=aiohttp.ClientTimeout(total=None),
                max_field_size=LONGEST_HEADER,
            )
        texts = [(name.decode(), content.decode(errors="replace")) for name, content in headers]
        try:
            async with self._session.get(url, headers=texts, allow_redirects=False) as answer:
                body = b""
                while len(body) <= LONGEST_BODY and (part := await answer.content.readany()):
                    body += part
        except aiohttp.ClientConnectionError as error:
            raise _UnreachedError(str(error) or type(error).__name__) from None
        except aiohttp.ClientError:  # Its text may quote headers.
            raise NoDecisionError("its answer is no valid HTTP") from None
        if len(body) > LONGEST_BODY:
            raise NoDecisionError(f"its answer is longer than {LONGEST_BODY} bytes")
        if not 200 <= answer.status <= 599:
            raise NoDecisionError(f"it answered with the status {answer.status}")
        if any(_CONTROL(content) for _, content in answer.raw_headers):
            raise NoDecisionError("a header of its answer has a control character")
        return Decision(answer.status, answer.raw_headers, body)
