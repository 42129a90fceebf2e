"""Blocking clients for one request, whose bodies a test sends and reads part by part.

A response that is visibly incomplete raises `OSError`.
"""

import http.client
import socket
import ssl
from collections import deque
from collections.abc import Mapping

import h2.connection
import h2.events

from tests.replicas.transfers import PART_BYTES, encode_chunk
from tests.support.harness import WAIT_TIMEOUT


class Http1Client:
    def __init__(self, sock: socket.socket, version: str) -> None:
        self.socket = sock
        self._version = version
        self._is_chunked = False
        self._response = http.client.HTTPResponse(sock)

    def start(self, target: str, length: int | None = 0, headers: Mapping[str, str] = {}) -> None:
        """Send a GET if `length` is 0, and otherwise the head of a POST. None means an unknown length."""
        self._is_chunked = length is None
        lines = [f"{'GET' if length == 0 else 'POST'} {target} HTTP/{self._version}", "Host: localhost"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        lines.append("Transfer-Encoding: chunked" if length is None else f"Content-Length: {length}")
        self.socket.sendall("\r\n".join([*lines, "\r\n"]).encode())

    def send(self, data: bytes, *, is_last: bool = False) -> None:
        if self._is_chunked:
            data = encode_chunk(data) + (encode_chunk(b"") if is_last else b"")
        self.socket.sendall(data)

    def read_status(self) -> int:
        self._response.begin()
        return self._response.status

    def read(self, size: int = PART_BYTES) -> bytes:
        try:
            data = self._response.read1(size)
        except http.client.IncompleteRead:
            raise ConnectionError("the last chunk is missing") from None
        if not data and self._response.length:
            raise ConnectionError("the body is shorter than its length")
        return data

    def close(self) -> None:
        self._response.close()
        self.socket.close()


class Http2Client:
    """Has the methods of `Http1Client`. Its windows are large, as those of browsers are."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self._connection = h2.connection.H2Connection()
        self._connection.initiate_connection()
        self._unparsed = bytearray()
        self._status = 0
        self._parts: deque[bytes] = deque()
        self._has_ended = False

    def start(self, target: str, length: int | None = 0, headers: Mapping[str, str] = {}) -> None:
        scheme = "https" if isinstance(self.socket, ssl.SSLSocket) else "http"
        fields = [(":method", "GET" if length == 0 else "POST"), (":path", target), (":scheme", scheme)]
        fields += [(":authority", "localhost"), *headers.items()]
        if length:
            fields.append(("content-length", str(length)))
        self._connection.send_headers(1, fields, end_stream=length == 0)
        for stream in (None, 1):
            self._connection.increment_flow_control_window(1 << 30, stream)
        self._flush()

    def send(self, data: bytes, *, is_last: bool = False) -> None:
        offset = 0
        while offset < len(data):
            size = min(self._connection.local_flow_control_window(1), 16384)
            if size <= 0:
                self._receive(PART_BYTES)
                continue
            part = data[offset : offset + size]
            offset += size
            self._connection.send_data(1, part, end_stream=is_last and offset >= len(data))
            self._flush()

    def read_status(self) -> int:
        while not self._status:
            self._receive(PART_BYTES)
        return self._status

    def read(self, size: int = PART_BYTES) -> bytes:
        while not self._parts and not self._has_ended:
            self._receive(size)
        return self._parts.popleft() if self._parts else b""

    def close(self) -> None:
        self.socket.close()

    def _flush(self) -> None:
        if data := self._connection.data_to_send():
            self.socket.sendall(data)

    def _receive(self, size: int) -> None:
        """Process one frame."""
        while len(self._unparsed) < (end := 9 + int.from_bytes(self._unparsed[:3])):
            data = self.socket.recv(size)
            if not data:
                raise ConnectionError("the connection ended before the stream")
            self._unparsed += data
        frame = bytes(self._unparsed[:end])
        del self._unparsed[:end]
        if frame[3] == 7:
            return  # The stream outlasts a GOAWAY, but h2 would reject all further frames.
        for event in self._connection.receive_data(frame):
            if isinstance(event, h2.events.ResponseReceived):
                self._status = int(event.headers[0][1])
            elif isinstance(event, h2.events.DataReceived) and event.data:
                self._parts.append(event.data)
            elif isinstance(event, h2.events.StreamEnded):
                self._has_ended = True
            elif isinstance(event, h2.events.StreamReset):
                raise ConnectionError("the stream was reset")
        self._flush()


Client = Http1Client | Http2Client


def open_client(
    port: int, version: str = "1.1", *, tls: bool = False, receive_buffer: int = 1 << 17
) -> Client:
    sock = socket.socket()
    sock.settimeout(WAIT_TIMEOUT)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(
        socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400
    )  # Loopback has far larger packets than a network.
    sock.connect(("127.0.0.1", port))
    if tls:
        context = ssl._create_unverified_context()
        context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)
        context.set_alpn_protocols(["h2" if version == "2" else "http/1.1"])
        sock = context.wrap_socket(sock, server_hostname="localhost", suppress_ragged_eofs=False)
    return Http2Client(sock) if version == "2" else Http1Client(sock, version)


def read_rest(client: Client) -> bytes:
    return b"".join(iter(client.read, b""))
