"""Encodes responses for HTTP/1.0 and HTTP/1.1 clients (RFC 9112). No I/O."""

from mypy_extensions import mypyc_attr

from loadbalancer.errors import UpstreamProtocolError
from loadbalancer.proxy.http1.chunked import encode_chunk
from loadbalancer.proxy.message.header_forwarding import UPGRADE_REQUIRED
from loadbalancer.proxy.message.raw_head import split_tokens
from loadbalancer.proxy.message.request import CHUNKED_LINE, ProxyRequest
from loadbalancer.proxy.message.response import UNKNOWN_LENGTH, ResponseChunk, ResponseHead


@mypyc_attr(acyclic=True)
class ResponseWriter:
    """Encodes the responses of one client connection. A body of unknown length is chunked for HTTP/1.1, and
    ends with the connection for HTTP/1.0.
    """

    __slots__ = ("_chunked", "is_close_delimited", "keep_alive")

    def __init__(self) -> None:
        self.keep_alive = True
        """Whether the connection stays open after the response. Once false, it stays false."""
        self.is_close_delimited = False
        """Whether closing the connection marks the end of the body."""
        self._chunked = False

    def write(self, request: ProxyRequest, response: ResponseChunk) -> bytes:
        """Return the bytes to send for the final head, body data and trailers in `response`. Informational
        (1xx) heads are left out.

        Raises:
            UpstreamProtocolError: The response switches to a protocol that the client did not request.
        """
        head = response.head
        if head is None:
            return encode_chunk(response.body, response.trailers) if self._chunked else response.body
        if head.info.is_simple and request.info.is_simple and self.keep_alive:
            self._chunked = False
            return b"%b\r\n%b" % (head.outgoing, response.body)

        framing = self._choose_framing(request, head)
        body = encode_chunk(response.body, response.trailers) if self._chunked else response.body
        return b"%b%b\r\n%b" % (head.outgoing, framing, body)

    def _choose_framing(self, request: ProxyRequest, head: ResponseHead) -> bytes:
        """Decide how the end of the response is marked and whether the connection stays open. Return the
        resulting Connection, Transfer-Encoding and Upgrade header lines.
        """
        is_http10, headers = request.info.version == "1.0", format_upgrade_headers(request.upgrade, head)
        self._chunked = head.length == UNKNOWN_LENGTH and not is_http10
        self.is_close_delimited = head.length == UNKNOWN_LENGTH and is_http10
        self.keep_alive &= request.info.keep_alive and not self.is_close_delimited and head.info.status != 101
        if self._chunked:
            headers += CHUNKED_LINE
        if not self.keep_alive and head.info.status != 101:
            return headers + b"connection: close\r\n"
        return headers + b"connection: keep-alive\r\n" if is_http10 else headers  # RFC 9112, section 9.3


def format_upgrade_headers(requested: bytes, head: ResponseHead) -> bytes:
    """Return the Connection and Upgrade header lines for a 101 or 426 response, or b"" for other responses
    (RFC 9110, sections 15.2.2 and 15.5.22).

    Raises:
        UpstreamProtocolError: The response switches to a protocol that is not in `requested`, the client's
            Upgrade header.
    """
    status, offered = head.info.status, head.info.upgrade
    if status == 101 and not (offered and set(split_tokens([offered])) <= set(split_tokens([requested]))):
        raise UpstreamProtocolError("the replica switched to a protocol that the client did not request")
    return (
        b"connection: upgrade\r\nupgrade: %b\r\n" % offered
        if offered and status in (101, UPGRADE_REQUIRED)
        else b""
    )
