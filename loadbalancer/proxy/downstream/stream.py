"""The base class that connects one request stream of a client connection to the request handler."""

import math
from abc import abstractmethod
from typing import Final

from mypy_extensions import mypyc_attr

from loadbalancer.errors import LoadBalancerError, UpstreamProtocolError
from loadbalancer.local_response import LocalResponse
from loadbalancer.net.tcp_transport import LINGER_SECONDS
from loadbalancer.proxy.core.context import ProxyContext
from loadbalancer.proxy.core.handler import handle_request
from loadbalancer.proxy.core.session import (
    NO_REQUEST,
    TUNNEL,
    ClientDisconnectedError,
    DownstreamSession,
    log_stalled_client,
)
from loadbalancer.proxy.http2.frames import Http2ErrorCode
from loadbalancer.proxy.message.raw_head import Header, get_header, remove_headers
from loadbalancer.proxy.message.rejected_request import RejectedRequest
from loadbalancer.proxy.message.request import ProxyRequest
from loadbalancer.proxy.message.response import (
    ResponseChunk,
    ResponseHead,
    format_status_line,
    to_response_chunk,
)
from loadbalancer.proxy.message.websocket_handshake import compute_websocket_accept
from loadbalancer.proxy.upstream.channel import HandlerSteps

TUNNEL_LINGER_SECONDS: Final = 10.0
"""How long the client of a WebSocket that the replica has closed gets to read the last messages, and to send
its own close frame.
"""


@mypyc_attr(allow_interpreted_subclasses=True)
class DownstreamStream(DownstreamSession):
    """The session of one HTTP/2 or HTTP/3 stream, or of one request that Hypercorn has parsed."""

    __slots__ = ("_early_data", "is_tunnel")

    def __init__(self, context: ProxyContext) -> None:
        super().__init__(context)
        self.is_tunnel = False
        """Whether the stream relays an upgraded protocol, such as WebSocket, or the client has asked for such
        an upgrade.
        """
        self._early_data = b""
        """Tunnel data that arrived before the replica accepted the upgrade."""

    # Interface for the connection

    def start_handler(
        self, request: ProxyRequest, data: bytes = b"", trailers: list[Header] | None = None
    ) -> None:
        """Start handling a request. `data` is the body received so far, and `trailers` is None unless the
        body is complete.
        """
        if request.body is not None:
            request.body.add(data, trailers)
        elif request.upgrade and request.info.version in ("2", "3"):
            self.is_tunnel, self._early_data, self.is_half_closed = True, data, trailers is not None
        self.start(self._serve(request))
        self.apply_backpressure()

    def _serve(self, request: ProxyRequest) -> HandlerSteps[None]:
        try:
            yield from handle_request(self, request)
        except ClientDisconnectedError:
            pass
        except Exception as error:
            self.context.log_internal_error(error)
            self.reset(Http2ErrorCode.INTERNAL_ERROR)
        else:
            self.clear_request()
            self.deadline = self.context.now + self.context.limits.idle_timeout
            self.apply_backpressure()
            self.announce_return()
            yield  # After `announce_return`, the session resumes this at once.

    def receive(self, data: bytes, trailers: list[Header] | None) -> None:
        """Forward request body or tunnel data to the upstream. `trailers` is None unless the client's data
        ends here.
        """
        if not self.is_tunnel or self.stage is NO_REQUEST:  # Data after the end of a tunnel is discarded.
            self.on_request_body(data, trailers)
        elif self.stage is not TUNNEL:
            self._early_data += data
            self.is_half_closed = trailers is not None
        elif self.channel is not None:
            if data:
                self.channel.send_body(data, None)
            self.extend_tunnel_deadline()
            if trailers is not None:
                self.is_half_closed = True
                self.channel.half_close()
                self.resume(ResponseChunk())
        self.apply_backpressure()

    def handle_timeout(self) -> None:
        """Handle an expired deadline: time out the in-flight request, or reset the stream if the request
        handler has already finished.
        """
        self.deadline = math.inf
        if self.is_lingering:
            self.reset(Http2ErrorCode.NO_ERROR)  # The rest of the request is not needed.
        elif self.stage is NO_REQUEST:
            log_stalled_client(self.limits.idle_timeout)
            self.reset(Http2ErrorCode.CANCEL)
        else:
            self.handle_request_timeout()

    def handle_internal_error(self, error: BaseException) -> None:
        """Pass an unexpected exception to the request handler. If no request is in flight, log the exception
        and reset the stream.
        """
        if self.stage is NO_REQUEST:
            self.context.log_internal_error(error)
            self.abort_response()
        else:
            self.fail(error)

    def reject(self, error: LoadBalancerError, rejected: RejectedRequest) -> None:
        """Send an error response for a request that was rejected before it reached the request handler."""
        self.context.record_rejection(error, rejected)
        response = self.context.router.build_rejection(error, self.context.scheme, rejected)
        self.send_response(to_response_chunk(response, rejected.is_head))

    def cancel(self) -> None:
        """Cancel the request after the client has reset the stream or the connection has closed."""
        if self.stage is not NO_REQUEST:
            self.fail(ClientDisconnectedError())

    def on_data_sent(self, paused: bool) -> None:
        """Update backpressure and the deadline after response data has been written. `paused` is true if too
        much data is still waiting to be sent.
        """
        if paused is not self.is_write_paused:
            self.set_write_paused(paused)
        if self.is_lingering:
            self.deadline = self.context.now + (TUNNEL_LINGER_SECONDS if self.is_tunnel else LINGER_SECONDS)
        elif self.stage is NO_REQUEST:
            self.deadline = self.context.now + self.context.limits.idle_timeout
        elif self.is_write_paused:
            self.set_deadline()

    # `DownstreamSession` implementation

    def on_client_progress(self) -> None:
        if self.stage is NO_REQUEST:
            self.on_data_sent(self.is_write_paused)
        else:
            super().on_client_progress()

    def send_informational(self, head: bytes) -> None:
        self._write(head, b"", None)

    def send_response(self, chunk: ResponseChunk) -> None:
        self._write(
            b"" if chunk.head is None else self._translate_head(chunk.head), chunk.body, chunk.trailers
        )

    def _translate_head(self, head: ResponseHead) -> bytes:
        """Return the response head to send to the client. If the client opened a WebSocket with an extended
        CONNECT, the replica's 101 becomes a 200 (RFC 8441).
        """
        status = head.info.status
        if status != 101:
            if self.is_tunnel and status < 300:
                raise UpstreamProtocolError(
                    f"the replica responded to the WebSocket handshake with {status} instead of 101"
                )
            return head.outgoing
        if not self.is_tunnel or head.info.upgrade.lower() != b"websocket":
            raise UpstreamProtocolError("the replica switched to a protocol that the client did not request")
        if get_header(head.outgoing, b"sec-websocket-accept") != compute_websocket_accept(self.request):
            raise UpstreamProtocolError("the replica sent a missing or invalid Sec-WebSocket-Accept header")
        return (
            format_status_line(200)
            + remove_headers(head.outgoing, (b"sec-websocket-accept",)).partition(b"\n")[2]
        )

    def send_local_response(self, response: LocalResponse) -> None:
        self.is_tunnel = False
        self.send_response(to_response_chunk(response, self.request.method == b"HEAD"))

    def abort_response(self) -> None:
        self.reset(Http2ErrorCode.INTERNAL_ERROR)

    def abort_request(self) -> None:
        self.reset(Http2ErrorCode.CANCEL)
        self.fail(ClientDisconnectedError())

    def start_tunnel(self) -> bytes:
        early_data, self._early_data = self._early_data, b""
        self.extend_tunnel_deadline()
        self.apply_backpressure()
        return early_data

    def send_tunnel_data(self, data: bytes) -> None:
        self._write(b"", data, None)

    def half_close(self) -> None:
        """Close both directions of the tunnel when the upstream has finished sending, because a WebSocket
        ends when its server closes (RFC 6455, section 7.1.1).
        """
        self.is_half_closed = True

    def close_tunnel(self, *, graceful: bool) -> None:
        if graceful:
            self._write(b"", b"", [])
        else:
            self.reset(Http2ErrorCode.CANCEL)

    @property
    def can_receive_more(self) -> bool:
        """Whether the client may send more, because all received data was forwarded or discarded."""
        return not self._early_data and not self.is_upload_blocked

    # Hooks for each protocol

    @property
    @abstractmethod
    def is_lingering(self) -> bool:
        """Whether the response has been sent in full while the request is still incomplete."""

    @abstractmethod
    def _write(self, head: bytes, body: bytes, trailers: list[Header] | None) -> None:
        """Send a part of the response. `head` and `body` may be empty. Unless `trailers` is None, the stream
        then ends.
        """

    @abstractmethod
    def reset(self, code: Http2ErrorCode) -> None:
        """Reset the stream immediately."""
