"""Proxying to an HTTP/2 replica (the h2 library) over a real socket."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress

import h2.config
import h2.connection
import h2.errors
import h2.events
import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.assertions import assert_mentions
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig

POST = b"POST /%b HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi"
TIMEOUT_SECONDS = 60.0

Connection = h2.connection.H2Connection
Responder = Callable[[Connection, int, int], None]
"""Responds to a request, given its connection, its stream ID and the number of earlier requests."""


def respond_with(text: bytes, *, status: str = "200") -> Responder:
    def answer(connection: Connection, stream: int, number: int) -> None:
        connection.send_headers(stream, [(":status", status), ("content-length", str(len(text)))])
        connection.send_data(stream, text, end_stream=True)

    return answer


def send_goaway(connection: Connection, stream: int, number: int) -> None:
    """Close the connection without processing the request."""
    connection.close_connection(last_stream_id=stream - 1)


def refuse_stream(connection: Connection, stream: int, number: int) -> None:
    connection.reset_stream(stream, h2.errors.ErrorCodes.REFUSED_STREAM)


def reset_stream(connection: Connection, stream: int, number: int) -> None:
    connection.reset_stream(stream, h2.errors.ErrorCodes.INTERNAL_ERROR)


class Replica:
    """A replica that uses the given responders in order, and `ok` for all later requests."""

    def __init__(self, *answers: Responder) -> None:
        self.asked = 0
        self.connections = 0
        self._answers = [*answers]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        connection = Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        while True:
            writer.write(connection.data_to_send())
            data = await reader.read(65536)
            if not data:
                break
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.StreamEnded) and event.stream_id is not None:
                    answer = self._answers.pop(0) if self._answers else respond_with(b"ok")
                    answer(connection, event.stream_id, self.asked)
                    self.asked += 1
        writer.close()


@asynccontextmanager
async def serving(replica: Replica) -> AsyncIterator[ProxyRig]:
    """Run a proxy whose only replica is this one."""
    server = await asyncio.start_server(replica.serve, "127.0.0.1", 0)
    async with proxy_rig(upstream_protocol="h2c", connect_timeout=TIMEOUT_SECONDS) as made:
        made.upstreams[0].port = server.sockets[0].getsockname()[1]
        yield made
        server.close()


async def fetch(lane: ProxyRig, request: bytes) -> bytes:
    """Send a request, and return the complete response."""
    client = lane.connect_client()
    client.send(request)
    return await read_response(client)


async def read_response(client: FakeTransport) -> bytes:
    """Wait until the client has a complete response, and return it."""
    written = asyncio.Event()
    client.on_write = lambda data: written.set()
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not client.written.endswith((b"ok", b"}")):
            written.clear()
            await written.wait()
    return client.written


@pytest.mark.parametrize("unprocessed", [send_goaway, refuse_stream])
async def test_retries_unprocessed_request(unprocessed: Responder) -> None:
    """RFC 9113, section 8.7: an unprocessed request is safe to retry with any method."""
    replica = Replica(unprocessed)
    async with serving(replica) as proxy:
        assert (await fetch(proxy, POST % b"a")).startswith(b"HTTP/1.1 200 OK\r\n")
    assert replica.asked == 2


async def test_does_not_retry_possibly_processed_request() -> None:
    replica = Replica(reset_stream)
    async with serving(replica) as proxy:
        assert (await fetch(proxy, POST % b"a")).startswith(b"HTTP/1.1 502 ")
    assert replica.asked == 1


async def test_aborted_grpc_response_closes_http1_connection() -> None:
    """The gRPC status is sent in trailers, which a response with Content-Length cannot carry."""
    streams = []

    def begin(connection: Connection, stream: int, number: int) -> None:
        streams.append(stream)
        connection.send_headers(stream, [(":status", "200"), ("content-length", "100000")])
        connection.send_data(stream, b"begun, ok")

    def break_the_first(connection: Connection, stream: int, number: int) -> None:
        connection.reset_stream(streams[0], h2.errors.ErrorCodes.INTERNAL_ERROR)
        respond_with(b"ok")(connection, stream, number)

    async with serving(Replica(begin, break_the_first)) as proxy:
        client = proxy.connect_client()
        client.send((POST % b"a").replace(b"\r\n\r\n", b"\r\nContent-Type: application/grpc\r\n\r\n"))
        started_at = await read_response(client)
        await fetch(proxy, POST % b"b")
        assert (client.written, client.closed) == (started_at, True)


async def test_many_requests_share_one_connection() -> None:
    replica = Replica()
    async with serving(replica) as proxy:
        clients = [proxy.connect_client() for _ in range(50)]
        for client in clients:
            client.send(POST % b"a")
        for client in clients:
            assert (await read_response(client)).endswith(b"\r\n\r\nok")
    assert (replica.asked, replica.connections) == (50, 1)


async def test_reports_replica_without_http2() -> None:
    async def http1(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(100)
        writer.write(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n")
        with closing(writer), suppress(ConnectionError):
            await reader.read()

    server = await asyncio.start_server(http1, "127.0.0.1", 0)
    async with proxy_rig(upstream_protocol="h2c", connect_timeout=TIMEOUT_SECONDS) as proxy:
        proxy.upstreams[0].port = server.sockets[0].getsockname()[1]
        head, _, body = (await fetch(proxy, POST % b"a")).partition(b"\r\n\r\n")
        assert ErrorCode.UPSTREAM_INVALID_RESPONSE.encode() in head
        assert_mentions(body.decode(), "S1", "HTTP/2")
    server.close()
