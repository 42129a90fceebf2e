"""Minimal HTTP/1.1 client for heartbeats. Only the response head is evaluated.

Heartbeats are most of an idle load balancer's work, and a client library costs several times as much as this
bare asyncio protocol. Parsing is as lenient as a browser's, because the only question is whether the replica
is alive.
"""

import asyncio
import re
from typing import NamedTuple, cast

MAX_RESPONSE_BYTES = 1 << 18

BODY_TIMEOUT_SECONDS = 0.02
"""How long to wait for the response body before disconnecting. The body is not needed, but many servers log a
traceback if the client disconnects early.
"""

_HEAD_END = re.compile(rb"\n\r?\n")
_STATUS_LINE = re.compile(rb"HTTP/\d\.\d +(\d{3})\s")
_MALFORMED_HEADER = re.compile(rb"\n[^\s:][^:\n]*\n")
_LOAD_HEADER = re.compile(rb"\nx-load:([^\n]*)", re.IGNORECASE)
_ERROR_CODE_HEADER = re.compile(rb"\nx-lb-error-code: *(\w+)", re.IGNORECASE)
_LOCATION_HEADER = re.compile(rb"\nlocation: *([!-~]+)\s*?\n", re.IGNORECASE)
_CONTENT_LENGTH = re.compile(rb"\ncontent-length: *(\d{1,18})", re.IGNORECASE)

_HTTP2_SETTINGS_FRAME = b"\x04\x00\x00\x00\x00\x00"
"""The type, flags and stream ID of the SETTINGS frame that every HTTP/2 server sends first (RFC 9113, section
3.4).
"""
_TLS_ALERT = b"\x15\x03"
"""The first bytes of a TLS alert (RFC 8446, section 5.1)."""


class HeartbeatResponse(NamedTuple):
    """The parsed response to a heartbeat: its status, its `X-Load` header, whether the whole body is known
    to have arrived, and the error code of a load balancer that responded instead of a server. Only
    page checks need `location`, and `lacks_body`: whether less than the `Content-Length` has arrived.
    """

    status: int
    load: str
    is_complete: bool
    error_code: str = ""
    location: str = ""
    lacks_body: bool = False


def parse_response_head(data: bytes) -> HeartbeatResponse | str | None:
    """Return the parsed response head, an error message if it is malformed, or None if it is incomplete."""
    while True:
        data = data.lstrip(b"\r\n")
        if not b"HTTP/".startswith(data[:5]):
            return _describe_wrong_protocol(data)
        if (end := _HEAD_END.search(data)) is None:
            return None

        head, data = data[: end.start() + 1], data[end.end() :]
        if (line := _STATUS_LINE.match(head)) is None:
            return _describe_wrong_protocol(head)
        if _MALFORMED_HEADER.search(head):
            return "its response is malformed: a header has no colon"

        # Any number of interim responses, such as 103 Early Hints, may precede the final one.
        status = int(line[1])
        if status >= 200 or status == 101:
            break

    load, length = _LOAD_HEADER.search(head), _CONTENT_LENGTH.search(head)
    is_complete = length is not None and len(data) >= int(length[1])
    error = _ERROR_CODE_HEADER.search(head) if status >= 500 else None
    location = _LOCATION_HEADER.search(head) if 300 <= status < 400 else None
    return HeartbeatResponse(
        status=status,
        load=load[1].decode("latin-1") if load else "",
        is_complete=is_complete,
        error_code=error[1].decode() if error else "",
        location=location[1].decode() if location else "",
        lacks_body=length is not None and not is_complete and status not in (204, 304),
    )


def _describe_wrong_protocol(data: bytes) -> str:
    if data[3:9] == _HTTP2_SETTINGS_FRAME:
        return (
            "it speaks only HTTP/2, as gRPC services do; use --upstream-protocol h2c, with "
            "--heartbeat-grpc if it has a health service"
        )
    if data.startswith(_TLS_ALERT):
        return "it speaks TLS, but replicas must serve plain HTTP; disable TLS in the replica"
    return "its response is not HTTP"


class HeartbeatProtocol(asyncio.Protocol):
    """An asyncio protocol that sends one heartbeat request as soon as it is connected, and stores the result
    in `response`.

    Args:
        reads_body: Whether to wait for the body of an error, of which `received` then has the start.
    """

    def __init__(self, request: bytes, *, reads_body: bool = False) -> None:
        self._request = request
        self._reads_body = reads_body
        self.received = b""
        self._transport: asyncio.Transport | None = None
        self._close_timer: asyncio.TimerHandle | None = None
        self.response: HeartbeatResponse | str | None = None
        """The parsed response, an error message if the response is malformed or the connection broke, or None
        until the response head has arrived.
        """
        self.has_eof = False
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolved when the connection is closed."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if not transport.is_closing():
            self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.response = response = parse_response_head(self.received)
        if len(self.received) > MAX_RESPONSE_BYTES:
            self.response = response or "its response head is too large"
            self.close()
        elif isinstance(response, str) or (response is not None and response.is_complete):
            self.close()
        elif response is None or (self._reads_body and response.status >= 400):
            return
        elif self._close_timer is None:
            self._close_timer = self.closed.get_loop().call_later(BODY_TIMEOUT_SECONDS, self.close)

    def eof_received(self) -> None:
        self.has_eof = True
        self.response = self.response or "Server disconnected"

    def connection_lost(self, error: Exception | None) -> None:
        if error is not None:
            self.response = self.response or str(error)
        self.close()

    def close(self) -> None:
        if self._close_timer is not None:
            self._close_timer.cancel()
        if self._transport is not None:
            self._transport.close()
        self._transport = self._close_timer = None
        if not self.closed.done():
            self.closed.set_result(None)
