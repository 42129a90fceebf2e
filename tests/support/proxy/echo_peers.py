"""A fake replica that echoes requests in every framing, and a client that checks the responses.

The last segment of a request's path determines the framing of the response. Neither side uses the parsers of
the proxy.
"""

import random
from collections import deque
from dataclasses import dataclass, field
from hashlib import sha256

from tests.support.proxy.rig import FakeTransport

SIZES = {b"long": 20_000, b"huge": 150_000}
"""Approximate sizes of long responses, in bytes. The proxy streams them instead of buffering them."""

RESPONSE_KINDS = [b"short", b"long", b"chunks", b"hint", b"until-close", b"last", b"empty", b"early"]

PACKET_SIZES = [1, 3, 20, 60, 200, 5000, 1 << 20]
"""Sizes of packets. The last one is larger than any message."""

ReceivedRequest = tuple[bytes, bytes, bytes]
"""A request: method, target, body."""


def echo_body(method: bytes, target: bytes, body: bytes) -> bytes:
    """Return the body of the response to a request."""
    told = b"%b %b %b." % (method, target, sha256(body).hexdigest()[:8].encode())
    return told * max(1, SIZES.get(target.rpartition(b"/")[2], 0) // len(told))


def take_body(headers: dict[bytes, bytes], data: bytes) -> tuple[bytes, bytes] | None:
    """Split the data into the body and the rest, or return None if the body is incomplete."""
    if b"transfer-encoding" not in headers:
        length = int(headers.get(b"content-length", b"0"))
        return None if len(data) < length else (data[:length], data[length:])
    body = b""
    while b"\r\n" in data:
        line, _, data = data.partition(b"\r\n")
        size = int(line.partition(b";")[0], 16)
        if not size:
            while b"\r\n" in data:
                line, _, data = data.partition(b"\r\n")
                if not line:
                    return body, data
            return None
        if len(data) < size + 2:
            return None
        assert data[size : size + 2] == b"\r\n"
        body, data = body + data[:size], data[size + 2 :]
    return None


def take_head(data: bytes) -> tuple[list[bytes], dict[bytes, bytes], bytes] | None:
    """Return the start line, the headers and the remaining data, or None if the head is incomplete."""
    head, end, rest = data.partition(b"\r\n\r\n")
    if not end:
        return None
    line, *lines = head.split(b"\r\n")
    headers = {name.lower(): value.strip() for name, _, value in (one.partition(b":") for one in lines)}
    return line.split(b" ", 2), headers, rest


@dataclass
class EchoReplica:
    """One replica connection, which reads requests from its transport and queues the responses.

    Args:
        seen: The list to which each complete request is appended.
    """

    wire: FakeTransport
    seen: list[ReceivedRequest]
    outbox: deque[bytes] = field(default_factory=deque)
    """Complete messages to send. An empty message closes the connection."""
    _unread: bytes = b""
    _tunnel: bool = False
    _done: bool = False
    _is_close_delimited: bool = False

    def read(self, data: bytes) -> None:
        """Receive data from the proxy."""
        if self._tunnel:
            self.outbox.append(data)
        elif not self._done:
            self._unread += data
            while not self._done and not self._tunnel and self._read_request():
                pass

    def send_packet(self, chance: random.Random) -> None:
        """Send the next packet: a whole message, or a part of one."""
        message = self.outbox.popleft()
        if not message:
            self.wire.disconnect()
            return
        size = chance.choice(PACKET_SIZES)
        if size < len(message):
            self.outbox.appendleft(message[size:])
        self.wire.send(message[:size])

    def fail(self, chance: random.Random) -> None:
        """Drop all pending output, and possibly the connection too."""
        self.outbox.clear()
        if chance.random() < 0.5:
            # A clean close would be a valid end of a close-delimited response (RFC 9112, section 8).
            self.wire.disconnect(ConnectionResetError() if self._is_close_delimited else None)

    def _read_request(self) -> bool:
        head = take_head(self._unread)
        if head is None:
            return False
        (method, target, version), headers, rest = head
        assert version == b"HTTP/1.1"
        assert target.startswith(b"/c"), "a body, or a part of a head, was taken for a request"
        if target.endswith(b"/early"):
            self.seen.append((method, target, b""))
            self._respond(method, target, b"")
            return False
        found = take_body(headers, rest)
        if found is None:
            return False
        body, self._unread = found
        self.seen.append((method, target, body))
        self._respond(method, target, body)
        return True

    def _respond(self, method: bytes, target: bytes, body: bytes) -> None:
        told = echo_body(method, target, body)
        told_length = b"Content-Length: %d\r\n\r\n" % len(told)
        content = b"" if method == b"HEAD" else told
        ok = b"HTTP/1.1 200 OK\r\nX-Id: %b\r\n" % target
        match target.rpartition(b"/")[2]:
            case b"chunks":
                middle = len(content) // 2
                chunks = b"".join(
                    b"%x\r\n%b\r\n" % (len(part), part)
                    for part in (content[:middle], content[middle:])
                    if part
                )
                end = b"" if method == b"HEAD" else chunks + b"0\r\nX-Sum: 1\r\n\r\n"
                self.outbox.append(ok + b"Transfer-Encoding: chunked\r\n\r\n" + end)
            case b"hint":
                self.outbox.append(b"HTTP/1.1 103 Early Hints\r\nX-Id: %b\r\n\r\n" % target)
                self.outbox.append(ok + told_length + content)
            case b"until-close":
                # A response to HEAD has no body, so only this header announces the close.
                closes = b"Connection: close\r\n" if method == b"HEAD" else b""
                self.outbox += [ok + closes + b"\r\n" + content, b""]
                self._done = self._is_close_delimited = True
            case b"last" | b"early":
                self.outbox += [ok + b"Connection: close\r\n" + told_length + content, b""]
                self._done = True
            case b"empty":
                self.outbox.append(b"HTTP/1.1 204 No Content\r\nX-Id: %b\r\n\r\n" % target)
            case b"upgrade":
                self.outbox.append(b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
                self._tunnel = True
                early, self._unread = self._unread, b""
                if early:
                    self.outbox.append(early)
            case _:
                self.outbox.append(ok + told_length + content)


@dataclass
class ExpectedExchange:
    """One request of a client, and the check of its response."""

    method: bytes
    target: bytes
    body: bytes

    def consume_response(self, data: bytes) -> bytes:
        """Check that the data begins with the response to this request, and return the rest."""
        status = b"100"
        while status in (b"100", b"103"):
            head = take_head(data)
            assert head is not None, data[:200]
            (_, status, _), headers, data = head
        if self.target.endswith(b"/upgrade"):
            assert status == b"101"
            return data
        assert headers[b"x-id"] == self.target
        if self.target.endswith(b"/empty"):
            assert status == b"204"
            return data
        assert status == b"200"
        if self.method == b"HEAD":
            return data
        found = take_body(headers, data)
        assert found is not None
        body, rest = found
        assert body == echo_body(
            self.method, self.target, b"" if self.target.endswith(b"/early") else self.body
        )
        return rest
