"""The HTTP/2 connection pool of one replica: a few connections that each multiplex many requests.

A request takes a stream on the first connection that has one available. When all connections are full, a
single task opens another, and the waiting requests receive their streams in FIFO order.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from typing import Any, Final

from loadbalancer.errors import (
    LoadBalancerError,
    ResourcesExhaustedError,
    UpstreamConnectTimeoutError,
    UpstreamRefusedError,
    is_resource_exhaustion,
)
from loadbalancer.proxy.message.limits import CoarseClock, ProxyLimits
from loadbalancer.proxy.transport.batching import IoBatch
from loadbalancer.proxy.upstream.connector import UpstreamConnector
from loadbalancer.proxy.upstream.http2 import Http2UpstreamConnection, Http2UpstreamStream

MAX_CONNECTIONS: Final = 32
"""The maximum number of connections to one replica."""

IDLE_TIMEOUT_SECONDS: Final = 60.0
"""How long an idle HTTP/2 connection is kept open. A long timeout is safe, because a replica sends GOAWAY
before it closes a connection.
"""


Spawn = Callable[[Coroutine[Any, Any, None], str, Callable[[BaseException], None]], object]


class Http2Pool(UpstreamConnector[Http2UpstreamConnection, Http2UpstreamStream]):
    """A pool of HTTP/2 connections to one replica. `UpstreamConnector` has the other arguments.

    Args:
        clock: The server's coarse clock.
        batch: The server's I/O batch.
        spawn: See `ProxyContext.spawn`.
    """

    is_http2 = True

    def __init__(
        self,
        name: str,
        host: str,
        port: int,
        clock: CoarseClock,
        limits: ProxyLimits,
        batch: IoBatch,
        spawn: Spawn,
    ) -> None:
        super().__init__(name, host, port, limits)
        self.grpc_counts: Counter[str] = Counter()
        """The metric that counts gRPC calls by status."""
        self._clock = clock
        self.batch = batch
        self._spawn = spawn
        self._connections: list[Http2UpstreamConnection] = []
        """The open connections on which the replica's SETTINGS have arrived."""
        self._connecting = False
        self._expects_single_use = False
        """Whether the last request ended on a connection that the replica limited to one request."""
        self._waiters: deque[asyncio.Future[Http2UpstreamStream]] = deque()
        self._closed = False

    def take_idle(self, require_fresh: bool = False) -> Http2UpstreamStream | None:
        """Reserve a stream on an existing connection, or return None if the request has to wait.

        `require_fresh` is ignored. An idle HTTP/2 connection is always safe to use, because a replica that
        closes it reports which requests it did not process.
        """
        del require_fresh
        return None if self._waiters else self._reserve_stream()

    def close_idle(self, now: float) -> None:
        """Close the connections that have been idle for longer than `IDLE_TIMEOUT_SECONDS` at time `now`."""
        for connection in tuple(self._connections):
            if not connection.active_streams and now - connection.idle_since > IDLE_TIMEOUT_SECONDS:
                connection.close()

    def close(self) -> None:
        """Close each connection when its requests have finished, and open no new ones."""
        self._closed = True
        for connection in tuple(self._connections):
            connection.close()
        self._fail_waiters(self._removed_error())

    # Interface for the connections

    def release(self, connection: Http2UpstreamConnection) -> None:
        """Assign streams to the waiting requests, now that a stream on `connection` has been freed."""
        self._expects_single_use = connection.client_state.is_single_use
        connection.idle_since = self._clock.now
        self._assign_streams()

    def on_connection_lost(self, connection: Http2UpstreamConnection) -> None:
        super().on_connection_lost(connection)
        if connection in self._connections:
            self._connections.remove(connection)
        self._assign_streams()

    # Internals

    def _make_protocol(self) -> Http2UpstreamConnection:
        return Http2UpstreamConnection(self, self.grpc_counts, self.batch)

    def _keep_unclaimed(self, connection: Http2UpstreamConnection) -> None:
        connection.abort()  # This only happens when the server is shutting down.

    def _reserve_stream(self) -> Http2UpstreamStream | None:
        # A replica that serves one request per connection would refuse the others, and their retries too.
        may_share = not self._expects_single_use or len(self._connections) >= MAX_CONNECTIONS
        for connection in self._connections:
            if connection.available_streams > 0 and (may_share or not connection.active_streams):
                return connection.reserve()
        return None

    async def _acquire(self) -> Http2UpstreamStream:
        if self._closed:
            raise self._removed_error()
        waiter: asyncio.Future[Http2UpstreamStream] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        self._assign_streams()
        try:
            return await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled() and waiter.exception() is None:
                waiter.result().release()
            raise

    def _assign_streams(self) -> None:
        """Assign streams to the waiting requests, and open another connection if there are too few."""
        while self._waiters:
            if self._waiters[0].done():
                self._waiters.popleft()  # The request was cancelled.
            elif (channel := self._reserve_stream()) is not None:
                self._waiters.popleft().set_result(channel)
            else:
                break
        if not self._waiters or self._connecting or self._closed:
            return
        if len(self._connections) >= MAX_CONNECTIONS:
            timeout = self._limits.queue_timeout
            self._limit_wait(timeout, ResourcesExhaustedError(f"all connections to {self.name} are full"))
            return
        self._connecting = True
        self._spawn(self._connect(), "upstream connection", self._on_connect_failed)

    async def _connect(self) -> None:
        try:
            connection = await self._open_with_timeout()

            # An open socket does not show that the replica speaks HTTP/2. Only its first SETTINGS frame does.
            timeout = self._limits.connect_timeout
            done, _ = await asyncio.wait({connection.ready}, timeout=timeout)
            if not done:
                connection.abort()
                raise UpstreamConnectTimeoutError(f"{self.name} did not speak HTTP/2 within {timeout:g} s")
            if (error := connection.ready.result()) is not None:
                raise error
        except OSError as error:
            reason = error.strerror or str(error)
            if is_resource_exhaustion(error):
                self._on_connect_failed(
                    ResourcesExhaustedError(f"the load balancer cannot open a connection: {reason}")
                )
            else:
                self._on_connect_failed(UpstreamRefusedError(f"{self.name} cannot be reached: {reason}"))
        except LoadBalancerError as error:
            self._on_connect_failed(error)
        else:
            self._connecting = False
            self._connections.append(connection)
            connection.idle_since = self._clock.now
            if self._closed:
                connection.close()
            self._assign_streams()

    def _on_connect_failed(self, error: BaseException) -> None:
        """Fail the waiting requests with the connection error."""
        self._connecting = False
        self._fail_waiters(error)

    def _fail_waiters(self, error: BaseException) -> None:
        waiters, self._waiters = self._waiters, deque()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(error)
