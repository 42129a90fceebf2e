"""A load whose clients never retry, so that it shows every connection that ends at the wrong moment.

HTTP libraries hide such errors by resending a request. These clients send POST requests one after the other:
on HTTP/1.1 keep-alive connections, on HTTP/2 connections, and on a new connection each.
"""

import http.client
import socket
import ssl
import struct
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from typing import Protocol, Self

import hpack

TIMEOUT_SECONDS = 100.0
PAUSE_SECONDS = 0.01
"""The time between a client's requests."""

_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _GOAWAY, _WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
_END_STREAM = _ACK = 1
_END_HEADERS = 4


class _Client(Protocol):
    def post(self, path: str) -> int:
        """Send a request, and return the status. May raise `OSError` or `HTTPException`."""

    def close(self) -> None:
        """Close the connection. The next request opens another."""


def _create_tls_context(protocol: str) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    return context


class _Http1Client:
    def __init__(self, port: int, headers: Mapping[str, str], *, uses_tls: bool, keeps_alive: bool) -> None:
        self._headers = {**headers} if keeps_alive else {**headers, "Connection": "close"}
        self._connection = http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_SECONDS)
        if uses_tls:
            self._connection = http.client.HTTPSConnection(
                "localhost", port, timeout=TIMEOUT_SECONDS, context=_create_tls_context("http/1.1")
            )

    def post(self, path: str) -> int:
        self._connection.request("POST", path, b"", self._headers)
        response = self._connection.getresponse()
        response.read()
        return response.status

    def close(self) -> None:
        self._connection.close()


class _Http2Client:
    """A minimal HTTP/2 client. The h2 library drops the responses that follow a GOAWAY frame."""

    def __init__(self, port: int, headers: Mapping[str, str], *, uses_tls: bool) -> None:
        self._port = port
        self._fields = [(name.lower(), value) for name, value in headers.items()]
        self._tls = _create_tls_context("h2") if uses_tls else None
        self._socket: socket.socket | None = None

    def post(self, path: str) -> int:
        connection = self._socket or self._connect()
        self._stream += 2
        scheme = "https" if self._tls else "http"
        fields = [(":method", "POST"), (":scheme", scheme), (":authority", "localhost"), (":path", path)]
        block = self._encoder.encode(fields + self._fields)
        connection.sendall(_encode_frame(_HEADERS, _END_STREAM | _END_HEADERS, self._stream, block))
        status, is_last = 0, False
        while True:
            head = _receive(connection, 9)
            kind, flags = head[3], head[4]
            payload = _receive(connection, int.from_bytes(head[:3]))
            is_last |= kind == _GOAWAY
            if kind == _RST_STREAM:
                raise ConnectionAbortedError
            if kind == _SETTINGS and not flags & _ACK:
                connection.sendall(_encode_frame(_SETTINGS, _ACK, 0, b""))
            if kind == _HEADERS:
                status = int(dict(self._decoder.decode(payload, raw=True)).get(b":status", status))
            if kind in (_HEADERS, _DATA) and flags & _END_STREAM:
                break
        if is_last:
            self.close()
        return status

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _connect(self) -> socket.socket:
        connection = self._socket = socket.create_connection(("127.0.0.1", self._port), TIMEOUT_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is not None:
            connection = self._socket = self._tls.wrap_socket(connection, server_hostname="localhost")
        self._encoder = hpack.Encoder()
        self._decoder = hpack.Decoder()
        self._stream = -1
        window = _encode_frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _encode_frame(_SETTINGS, 0, 0, b"") + window)
        return connection


def _encode_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def _receive(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (chunk := connection.recv(size - len(data))):
            raise ConnectionResetError
        data += chunk
    return data


class StrictLoad:
    """Sends requests for `path` from three kinds of client during a `with` block."""

    def __init__(
        self,
        port: int,
        path: str = "/home",
        headers: Mapping[str, str] | None = None,
        *,
        uses_tls: bool = False,
    ) -> None:
        headers = headers or {}
        self._path = path
        clients: dict[str, _Client] = {
            "HTTP/1.1": _Http1Client(port, headers, uses_tls=uses_tls, keeps_alive=True),
            "HTTP/2": _Http2Client(port, headers, uses_tls=uses_tls),
            "new connection": _Http1Client(port, headers, uses_tls=uses_tls, keeps_alive=False),
        }
        self._threads = [threading.Thread(target=self._run, args=item) for item in clients.items()]
        self._stopped = threading.Event()
        self._results: list[tuple[str, float]] = []

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    @property
    def outcomes(self) -> Counter[str]:
        """The requests so far, by status code, or by exception and kind of client."""
        return Counter(outcome for outcome, _ in [*self._results])

    @property
    def longest_seconds(self) -> float:
        return max(seconds for _, seconds in self._results)

    def _run(self, name: str, client: _Client) -> None:
        with closing(client):
            while True:
                started_at = time.monotonic()
                try:
                    outcome = str(client.post(self._path))
                except (OSError, http.client.HTTPException) as error:
                    outcome = f"{type(error).__name__} ({name})"
                    client.close()
                self._results.append((outcome, time.monotonic() - started_at))
                if self._stopped.wait(PAUSE_SECONDS):
                    return
