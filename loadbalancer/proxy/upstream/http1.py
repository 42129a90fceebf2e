"""The asyncio protocol for an HTTP/1.1 connection to a replica. It moves bytes between the socket and
`Http1ClientState`.
"""

import socket
from contextlib import suppress
from typing import Any, Final

from loadbalancer.errors import UpstreamClosedError, UpstreamError, UpstreamStaleError
from loadbalancer.net.loop_detection import LOOP_HEADER, get_loop_marker
from loadbalancer.net.tls_transport import TlsTransport
from loadbalancer.proxy.http1.chunked import encode_chunk
from loadbalancer.proxy.http1.client import (
    AWAITING_HEAD,
    CLOSED,
    IDLE,
    READING_BODY,
    TUNNEL,
    Http1ClientState,
)
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.response import ResponseChunk
from loadbalancer.proxy.transport.batching import FULL_READ_BYTES, BatchedTransport, BatchReceiver, IoBatch
from loadbalancer.proxy.upstream.channel import HandlerRunner, UpstreamChannel
from loadbalancer.proxy.upstream.connector import UpstreamConnector
from loadbalancer.routing.origin import Origin

MAX_EARLY_RESPONSE_BYTES: Final = 1 << 20
"""The maximum number of bytes that are read of an early response. A response is early if the replica sends it
and closes the connection while the request body is still being sent.
"""


def _adapt_head(head: bytes, origin: Origin) -> bytes:
    """Return a request head as an external server gets it."""
    fields = origin.rewrite_host(head).removesuffix(b"\r\n")
    return b"%b%b: %b\r\n\r\n" % (fields, LOOP_HEADER.encode(), get_loop_marker(origin.url))


class Http1UpstreamConnection(UpstreamChannel, BatchReceiver):
    """An HTTP/1.1 connection to a replica. It carries one request at a time and is idle in between."""

    __slots__ = (
        "_batch",
        "_chunked",
        "_driver",
        "_origin",
        "_tls",
        "_upload_socket",
        "idle_since",
        "is_authenticated",
        "is_reused",
        "parser",
        "pool",
        "transport",
    )

    def __init__(self, pool: UpstreamConnector[Any, Any], batch: IoBatch) -> None:
        super().__init__(pool.name)
        self.parser = Http1ClientState(pool.name)
        self._batch = batch
        self.pool = pool
        self._origin: Origin | None = pool.origin
        self.transport: BatchedTransport
        self.is_reused = False
        """Whether the connection has already carried a response. If such a connection closes, the cause may
        be the replica's idle timeout rather than a failure.
        """
        self.is_authenticated = False
        """Whether NTLM or a similar scheme, which authenticates the whole connection, has been used. If so,
        no other client may use the connection.
        """
        self.idle_since = 0.0
        self._chunked = False
        """Whether the body of the in-flight request is chunked."""
        self._upload_socket: socket.SocketType | None = None
        """The socket, while the in-flight request has a streamed body. See `_read_early_response`."""
        self._tls: TlsTransport | None = None
        self._driver: HandlerRunner | None = None
        """The client session that is waiting for the response, or None if no request is in flight."""

    # asyncio.Protocol

    def connection_made(self, transport: Any) -> None:
        self.transport = BatchedTransport(transport, self._batch)
        if isinstance(transport, TlsTransport):
            self._tls = transport
        self.pool.on_connected(self, transport)

    def data_received(self, data: bytes) -> None:
        self._batch.receive(self, data, self._driver is not None)

    def read(self, data: bytes) -> ResponseChunk | None:
        driver = self._driver
        if driver is None:
            if self.parser.state is IDLE:  # Otherwise this is the response to an aborted request.
                self.pool.on_closed_while_idle(self)
            self.abort()  # The data belongs to no request. It may be a 408 that announces a close.
            return None
        if len(data) > FULL_READ_BYTES:
            self.transport.take_fair_share(data, len(data), self.data_received)
        chunk = self.parser.receive(data)
        return (
            self._apply_connection_headers(driver, chunk)
            if chunk.head is not None and chunk.head.info.affects_connection
            else chunk
        )

    def deliver(self, parsed: Any) -> None:
        if self._driver is not None:
            self._driver.resume(parsed)

    def handle_internal_error(self, error: BaseException) -> None:
        if self._driver is None:
            raise error
        self._driver.fail(error)

    def eof_received(self) -> bool:
        self._batch.process_pending(self)
        if self.parser.state is TUNNEL and self._driver is not None and self._tls is None:
            self._driver.resume(ResponseChunk(trailers=[]))
            return True
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._batch.process_pending(self)
        self.pool.on_connection_lost(self)
        driver, self._driver = self._driver, None
        if driver is not None:
            try:
                chunk = self._build_final_chunk(driver, error)
            except Exception as internal_error:
                driver.fail(internal_error)
            else:
                driver.resume(chunk)
        elif self.parser.state is IDLE:
            self.pool.on_closed_while_idle(self)
        self.parser.state = CLOSED

    def pause_writing(self) -> None:
        self.is_write_paused = True
        if self._driver is not None:
            self._driver.on_upstream_backpressure()

    def resume_writing(self) -> None:
        self.is_write_paused = False
        if self._driver is not None:
            self._driver.on_upstream_backpressure()

    # `UpstreamChannel` implementation

    @property
    def is_closing(self) -> bool:
        return self.transport.is_closing()

    def send_request(
        self, driver: HandlerRunner, request: ProxyRequest, body: bytes, trailers: list[Header] | None
    ) -> None:
        self.parser.on_request_sent(request.method)
        self._driver, self._chunked = driver, request.chunked
        if request.info.has_connection_auth:
            self.is_authenticated = True
        head = request.outgoing if self._origin is None else _adapt_head(request.outgoing, self._origin)
        data = head + (encode_chunk(body, trailers) if request.chunked else body)
        if trailers is None:
            self._upload_socket = self.transport.get_extra_info("socket")
            self.transport.write(data)
        else:
            self.transport.write_batched(data)

    def send_body(self, body: bytes, trailers: list[Header] | None) -> None:
        if data := encode_chunk(body, trailers) if self._chunked else body:
            self.transport.write(data)

    def release(self) -> None:
        if self.is_authenticated:
            self.transport.close()
        else:
            self.pool.release(self)

    def set_read_paused(self, paused: bool) -> None:
        self.transport.set_read_paused(paused)

    def finish(self, is_request_complete: bool) -> None:
        """Release the connection after a complete response.

        A connection that cannot be reused is closed. One that is authenticated (NTLM) is reserved for its
        client. Any other returns to the pool.
        """
        driver, self._driver = self._driver, None
        self._upload_socket = None
        if self.transport.is_read_paused:
            self.set_read_paused(False)
        if is_request_complete and not self.transport.is_closing() and self.parser.try_reuse():
            self.is_reused = True
            if not self.is_authenticated:
                self.pool.release(self)
            elif driver is None or not driver.pin_connection(self):
                self.transport.close()
        elif is_request_complete:
            self.transport.close()
        else:
            self.transport.abort()  # The replica may never read the rest of the request.

    def abort(self) -> None:
        self._driver = None
        self.parser.state = CLOSED
        self.transport.abort()

    def fail_pending(self) -> None:
        if self.parser.state is AWAITING_HEAD:
            self.transport.abort()

    def half_close(self) -> None:
        if self.transport.can_write_eof() and not self.transport.is_closing():
            self.transport.write_eof()

    # Internals

    def _apply_connection_headers(self, driver: HandlerRunner, chunk: ResponseChunk) -> ResponseChunk:
        """Record whether the response authenticates the whole connection (NTLM), and return the chunk to
        deliver.

        A 408 that closes a reused connection is replaced with `UpstreamStaleError` if the request is
        retryable, so that the request is sent again.
        """
        head = chunk.head
        if head is not None:
            self.is_authenticated = self.is_authenticated or head.info.has_connection_auth
            if head.info.status == 408 and not head.info.keep_alive and self.is_reused:
                # A replica may send a 408 when it closes an idle connection (RFC 9110, section 15.5.9).
                self.pool.on_closed_before_response(self)
                if driver.is_retryable:
                    return ResponseChunk(
                        error=UpstreamStaleError(f"{self.name} closed an idle connection with a 408")
                    )
        return chunk

    def _build_final_chunk(self, driver: HandlerRunner, error: Exception | None) -> ResponseChunk:
        """Return the chunk to deliver after the connection has closed during a request. It holds either the
        end of the response or an error.
        """
        if self.parser.state is TUNNEL:
            # Many WebSocket servers omit close_notify. Aborting the client would drop their last frames.
            if error is None or isinstance(error, ConnectionAbortedError):
                return ResponseChunk(trailers=[])
            return ResponseChunk(
                trailers=[], error=UpstreamClosedError(f"{self.name} aborted the connection")
            )
        early_response = self._read_early_response(driver)
        if early_response is not None:
            return early_response
        has_started = self.parser.has_response_started
        if self.parser.on_closed() and error is None:
            return ResponseChunk(trailers=[])
        reason = getattr(error, "strerror", None) or "end of stream"
        if has_started:
            error_type: type[UpstreamError] = UpstreamClosedError
            message = f"{self.name} closed the connection in the middle of its response: {reason}"
        else:
            error_type = UpstreamStaleError if self.is_reused else UpstreamClosedError
            self.pool.on_closed_before_response(self)
            message = f"{self.name} closed the connection before responding: {reason}"
        return ResponseChunk(error=error_type(message))

    def _read_early_response(self, driver: HandlerRunner) -> ResponseChunk | None:
        """Return the rest of the response that the replica sent before it closed the connection in the
        middle of the request body, or None if the response is incomplete.

        A replica may respond without reading the whole body (RFC 9112, section 9.5). The next write then
        fails and ends the connection. If reading is paused at that moment, the kernel still holds the
        response.
        """
        sock = self._upload_socket
        if sock is None or self.parser.state not in (AWAITING_HEAD, READING_BODY):
            return None
        data = bytearray()
        with suppress(OSError):
            while len(data) < MAX_EARLY_RESPONSE_BYTES and (part := sock.recv(65536)):
                data += part
        plaintext = bytes(data) if self._tls is None else self._tls.decrypt_unread(bytes(data))
        if not plaintext:
            return None
        chunk = self._apply_connection_headers(driver, self.parser.receive(plaintext))
        return chunk if chunk.is_complete or chunk.error is not None else None
