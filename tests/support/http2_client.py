"""An HTTP/2 client on a real socket, which can also send invalid frames."""

import socket
from types import TracebackType
from typing import Self

import h2.config
import h2.connection
import h2.errors
import h2.events
from wsproto.connection import Connection, ConnectionType
from wsproto.events import Event

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer

Headers = list[tuple[bytes, bytes]]

REQUEST: Headers = [(b":method", b"GET"), (b":path", b"/x"), (b":scheme", b"http"), (b":authority", b"x")]
POST: Headers = [(b":method", b"POST"), *REQUEST[1:]]


class Http2TestClient:
    """An HTTP/2 client that also sends malformed requests."""

    def __init__(self, port: int) -> None:
        config = h2.config.H2Configuration(
            header_encoding=None,
            validate_outbound_headers=False,
            normalize_outbound_headers=False,
            split_outbound_cookies=False,
        )
        self.protocol = h2.connection.H2Connection(config)
        self.events: list[h2.events.Event] = []
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=WAIT_TIMEOUT)
        self.protocol.initiate_connection()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._socket.close()

    def send_request(self, headers: Headers, body: bytes | None = None, *, ends: bool = True) -> int:
        stream: int = self.protocol.get_next_available_stream_id()
        self.protocol.send_headers(stream, headers, end_stream=ends and body is None)
        if body is not None:
            self.protocol.send_data(stream, body, end_stream=ends)
        self.flush()
        return stream

    def wait_for_settings(self) -> None:
        """Wait for the server's SETTINGS frame, which must arrive before a client opens a WebSocket."""
        self.flush()
        self.wait(h2.events.RemoteSettingsChanged)

    def flush(self) -> None:
        self._socket.sendall(self.protocol.data_to_send())

    def wait(self, *kinds: type[h2.events.Event], stream: int | None = None) -> h2.events.Event:
        """Return the next event of these kinds, or `ConnectionTerminated` if the connection has ended."""
        while True:
            for event in self.events:
                if isinstance(event, kinds) and stream in (None, getattr(event, "stream_id", None)):
                    self.events.remove(event)
                    return event
            data = self._socket.recv(1 << 16)
            if not data:
                return h2.events.ConnectionTerminated()
            for event in self.protocol.receive_data(data):
                if isinstance(event, h2.events.DataReceived):
                    self.protocol.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                self.events.append(event)
            self.flush()

    def read_response(self, stream: int) -> tuple[int, bytes]:
        """Return the status and body. The status is 0 if the stream was reset or the connection closed."""
        ends = (h2.events.ResponseReceived, h2.events.StreamReset, h2.events.ConnectionTerminated)
        head = self.wait(*ends, stream=stream)
        if not isinstance(head, h2.events.ResponseReceived):
            return 0, b""
        body = b""
        while True:
            event = self.wait(
                h2.events.DataReceived, h2.events.StreamEnded, h2.events.StreamReset, stream=stream
            )
            if not isinstance(event, h2.events.DataReceived):
                return int(dict(head.headers)[b":status"]), body
            body += event.data


def count_replica_requests(lb: LoadBalancer) -> int:
    return len(lb.call("GET", "/seen").json)


class WebSocket:
    """A WebSocket on a stream (RFC 8441)."""

    def __init__(self, client: Http2TestClient) -> None:
        self.client = client
        self.protocol = Connection(ConnectionType.CLIENT)
        self.stream = client.send_request(
            [
                (b":method", b"CONNECT"),
                *REQUEST[1:],
                (b":protocol", b"websocket"),
                (b"sec-websocket-version", b"13"),
            ],
            ends=False,
        )
        head = client.wait(h2.events.ResponseReceived, stream=self.stream)
        assert isinstance(head, h2.events.ResponseReceived)
        self.headers = [(bytes(name), bytes(value)) for name, value in head.headers]

    def send(self, event: Event) -> None:
        self.client.protocol.send_data(self.stream, self.protocol.send(event))
        self.client.flush()

    def receive(self) -> Event | None:
        """Return the next event, or None when the stream has ended."""
        while True:
            for event in self.protocol.events():
                return event
            part = self.client.wait(
                h2.events.DataReceived, h2.events.StreamEnded, h2.events.StreamReset, stream=self.stream
            )
            if not isinstance(part, h2.events.DataReceived):
                assert isinstance(part, h2.events.StreamEnded), "it ends in good order"
                return None
            if part.data:
                self.protocol.receive_data(part.data)
