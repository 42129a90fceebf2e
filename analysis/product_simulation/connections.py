"""Simulated downstream sessions and upstream connections around the proxy's real `handle_request`."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from analysis.product_simulation.engine import SimulatedEngine, SimulatedRequest
from loadbalancer.config.settings import Settings
from loadbalancer.errors import UpstreamClosedError, UpstreamError
from loadbalancer.local_response import LocalResponse
from loadbalancer.proxy.core.handler import handle_request
from loadbalancer.proxy.core.session import ClientDisconnectedError, DownstreamSession
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.response import ResponseChunk, ResponseHead, format_status_line
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.services.accounting import RequestAccounting
from loadbalancer.proxy.services.router import ProxiedService, Router
from loadbalancer.proxy.upstream.channel import HandlerSteps, UpstreamChannel
from loadbalancer.routing.upstream import Upstream

RESPONSE_TIMEOUT = 4.0
"""The upstream response timeout in seconds."""

SETTINGS = Settings.model_validate({"response_timeout": RESPONSE_TIMEOUT})

AttemptCallback = Callable[[SimulatedRequest, Upstream, RetryState], None]
"""Called before a request is sent to an upstream."""


class RecordingDispatcher(Dispatcher):
    """A dispatcher that exposes the `RetryState` of the most recent request to the invariant checks."""

    last_retry_state: RetryState

    def pick_first(self, retry_state: RetryState, method: bytes = b"") -> Upstream | None:
        self.last_retry_state = retry_state
        return super().pick_first(retry_state, method)


class SimulatedProxyContext(ProxyServer):
    """A proxy server that has no listener and whose upstreams are simulated containers.

    `attempted` is called before each upstream attempt.
    """

    def __init__(
        self,
        dispatcher: RecordingDispatcher,
        accounting: RequestAccounting,
        engine: SimulatedEngine,
        attempted: AttemptCallback,
    ) -> None:
        super().__init__(Router.from_settings(dispatcher, SETTINGS, accounting), SETTINGS, accounting, "")
        self.dispatcher = dispatcher
        self.engine = engine
        self.attempted = attempted
        self.sent: dict[Upstream, int] = {}
        """In-flight requests per upstream, counted separately in order to verify the proxy's own counts."""

    def get_pool(self, service: ProxiedService, upstream: Upstream) -> Any:
        del service
        return SimulatedPool(self, upstream)


class SimulatedDownstreamSession(DownstreamSession):
    """The client side of one simulated request, which records the response status instead of sending it."""

    def __init__(self, server: SimulatedProxyContext, request: SimulatedRequest) -> None:
        super().__init__(server)
        self._simulated_server = server
        self.simulated = request
        self.simulated_retry_state: RetryState | None = None
        self.status = 0
        self.replied = False
        """Whether the response came from a replica."""
        self.fault: Exception | None = None
        """The invariant violation that `on_attempt` found, or None."""
        self._ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def wait_for_status(self) -> int:
        """Run the request through the proxy, and return the response status."""
        request, server = self.simulated, self._simulated_server
        method = b"GET" if request.idempotent else b"POST"
        head = b"%b / HTTP/1.1\r\nHost: x\r\nX-Request-Id: %b\r\n\r\n" % (method, request.key.encode())
        peer = DownstreamPeer(f"192.0.2.{request.id % 3}", "http", lambda: b"x", TrustedProxies(()))
        self.request = server.make_request_reader(peer).read(head)
        self.start(self._serve())
        self.simulated_retry_state = self.simulated_retry_state or server.dispatcher.last_retry_state
        try:
            await self._ended
        finally:
            self.fail(ClientDisconnectedError())
        if self.fault is not None:
            raise self.fault
        return self.status

    def on_attempt(self, upstream: Upstream) -> None:
        """Check the invariants before the request is sent to `upstream`, and store a violation in `fault`."""
        server = self._simulated_server
        self.simulated_retry_state = self.simulated_retry_state or server.dispatcher.last_retry_state
        try:
            server.attempted(self.simulated, upstream, self.simulated_retry_state)
        except AssertionError as fault:
            self.fault = fault

    def _serve(self) -> HandlerSteps[None]:
        with suppress(ClientDisconnectedError):
            yield from handle_request(self, self.request)
        if not self._ended.done():
            self._ended.set_result(None)

    @property
    def is_disconnected(self) -> bool:
        """Always false, because a simulated client never disconnects on its own."""
        return False

    def send_response(self, chunk: ResponseChunk) -> None:
        if chunk.head is not None:
            self.status, self.replied = chunk.head.info.status, True

    def send_local_response(self, response: LocalResponse) -> None:
        self.status = response.status

    def abort_response(self) -> None:
        """Do nothing, because there is no connection to abort."""

    def abort_request(self) -> None:
        """Do nothing, because there is no connection to abort."""


class SimulatedChannel(UpstreamChannel):
    """A single-use connection to a simulated container."""

    def __init__(self, server: SimulatedProxyContext, upstream: Upstream) -> None:
        super().__init__(upstream.hostname)
        self._proxy = server
        self._upstream = upstream
        self._work: asyncio.Task[None] | None = None

    def send_request(self, driver: Any, request: Any, body: bytes, trailers: list[Header] | None) -> None:
        del request, body, trailers
        server, upstream = self._proxy, self._upstream
        server.sent[upstream] = server.sent.get(upstream, 0) + 1
        self._client: DownstreamSession = driver
        driver.on_attempt(upstream)
        self._work = asyncio.create_task(self._exchange(driver))

    async def _exchange(self, client: Any) -> None:
        try:
            status = await self._proxy.engine.exchange(
                self._upstream.port, client.simulated, RESPONSE_TIMEOUT
            )
        except UpstreamError as error:
            chunk = ResponseChunk(error=error)
        else:
            chunk = ResponseChunk(ResponseHead(format_status_line(status) + b"date: now\r\n"), trailers=[])
            chunk.health_status = status
        self._work = None
        client.resume(chunk)

    @property
    def is_closing(self) -> bool:
        return False

    def send_body(self, body: bytes, trailers: list[Header] | None) -> None:
        """Do nothing, because simulated requests have no body."""

    def release(self) -> None:
        """Do nothing, because the connection is not reused."""

    def half_close(self) -> None:
        """Do nothing, because the simulation has no tunnels."""

    def set_read_paused(self, paused: bool) -> None:
        """Do nothing, because simulated responses are too short to need backpressure."""

    def finish(self, is_request_complete: bool) -> None:
        del is_request_complete
        self.abort()

    def fail_pending(self) -> None:
        self._client.resume(ResponseChunk(error=UpstreamClosedError(f"{self.name} is silent")))

    def abort(self) -> None:
        self._proxy.sent[self._upstream] -= 1
        if self._work is not None:
            self._work.cancel()


class SimulatedPool:
    """A stand-in for `Http1Pool` that hands out a connection to one container."""

    def __init__(self, server: SimulatedProxyContext, upstream: Upstream) -> None:
        self.name = upstream.hostname
        self._connection = SimulatedChannel(server, upstream)

    def take_idle(self, require_fresh: bool = False) -> SimulatedChannel:
        del require_fresh
        return self._connection

    async def acquire(self) -> SimulatedChannel:
        return self._connection
