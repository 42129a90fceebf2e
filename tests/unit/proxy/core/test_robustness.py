"""The proxy with split messages, and with peers that neither read nor write."""

import asyncio
import socket
from typing import Any

import pytest

from loadbalancer.proxy.downstream.http1 import Http1DownstreamConnection
from loadbalancer.proxy.http1.client import Http1ClientPhase, Http1ClientState
from loadbalancer.proxy.server import ProxyServer
from loadbalancer.proxy.transport.lingering_close import MAX_LINGER_SECONDS
from loadbalancer.proxy.upstream.http1 import Http1UpstreamConnection
from tests.support.fleet.fakes import advance_time, now, wait_until
from tests.support.harness import WAIT_TIMEOUT
from tests.support.proxy.rig import FakeTransport, ProxyRig, make_peer, proxy_rig
from tests.support.raw import CLOSING_GET, GET

UPGRADE = b"GET /x HTTP/1.1\r\nHost: x\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@pytest.mark.parametrize(
    "both",
    [b"Content-Length: 9\r\nTransfer-Encoding: chunked", b"Transfer-Encoding: chunked\r\nContent-Length: 9"],
)
def test_conflicting_framing_is_independent_of_split(both: bytes) -> None:
    """RFC 9112, section 6.3."""
    head = b"HTTP/1.1 200 OK\r\n" + both + b"\r\nX-A: 1\r\n\r\n"
    for cut in range(1, len(head)):
        state = Http1ClientState("S1")
        state.on_request_sent(b"GET")
        first = state.receive(head[:cut])
        second = state.receive(head[cut:] + b"2\r\nok\r\n0\r\n\r\n")
        assert (first.error, second.error, second.body, second.is_complete) == (None, None, b"ok", True), cut


@pytest.mark.virtual_time
async def test_buffered_response_survives_write_pause() -> None:
    """The client stops reading for a moment, when a part of the response has arrived."""
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET)
        replica.send(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nha")
        client.protocol.pause_writing()
        client.protocol.resume_writing()
        replica.send(b"lf")
        assert client.written.endswith(b"\r\n\r\nhalf")


@pytest.mark.virtual_time
async def test_forwards_408_for_non_retryable_request() -> None:
    """RFC 9110, section 15.5.9: the replica timed out in this request, not while its connection was idle."""
    async with proxy_rig(buffering="off") as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET)
        replica.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        client.send(b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 99999\r\n\r\nha")
        replica.send(b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 4\r\n\r\nlate")
        assert len(proxy.upstream_transports) == 1, "on the connection that was used before"
        assert b"HTTP/1.1 408 Request Timeout\r\n" in client.written
        assert client.written.endswith(b"\r\n\r\nlate")


class NonReadingTransport(FakeTransport):
    """A client that reads nothing. Its data stays unsent, so `close` does not end the connection."""

    def __init__(self) -> None:
        super().__init__()
        self.reset = False

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.reset = True
        self.disconnect()


def connect_non_reading_client(lane: ProxyRig) -> tuple[NonReadingTransport, Http1DownstreamConnection]:
    wire, connection = NonReadingTransport(), Http1DownstreamConnection(lane.server)
    wire.connect(connection)
    return wire, connection


@pytest.mark.virtual_time
async def test_idle_timeout_finishes_the_connection() -> None:
    """The transport has its own timeout for a client that never reads the rest."""
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        client, connection = connect_non_reading_client(proxy)
        client.send(GET)
        proxy.upstream_transports[0].send(OK)
        connection.handle_timeout()
        assert (client.closed, client.reset) == (True, False)
        connection.handle_timeout()
        assert not client.reset


@pytest.mark.virtual_time
async def test_trailing_bytes_do_not_reset_last_response() -> None:
    """RFC 9112, section 9.6: after a reset, the kernel drops the data that a slow client has not read."""
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        client, connection = connect_non_reading_client(proxy)
        client.send(CLOSING_GET + b"\r\n")
        proxy.upstream_transports[0].send(OK)
        assert client.half_closed
        connection.handle_timeout()
        assert (client.closed, client.reset) == (True, False)
        connection.handle_timeout()
        assert not client.reset


@pytest.mark.virtual_time
async def test_lingers_after_early_response() -> None:
    """The client may read the response only when it has sent its whole request."""
    async with proxy_rig(buffering="off") as proxy:
        proxy.add_idle_connection()
        client, connection = connect_non_reading_client(proxy)
        client.send(b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 99999\r\n\r\n")
        proxy.upstream_transports[0].send(b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 2\r\n\r\nno")
        started_at = proxy.server.now
        for second in range(1, 29):
            proxy.server.now = started_at + second
            client.send(b"x")
            assert connection.deadline > proxy.server.now
        proxy.server.now = started_at + MAX_LINGER_SECONDS
        client.send(b"x")
        assert connection.deadline <= proxy.server.now, "but not for ever"


@pytest.mark.virtual_time
async def test_drain_serves_first_request_of_new_connection() -> None:
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        used, new = proxy.connect_client(), proxy.connect_client()
        used.send(GET)
        proxy.upstream_transports[0].send(OK)
        drain = asyncio.create_task(proxy.server.drain(WAIT_TIMEOUT))
        await proxy.settle()
        assert (used.closed, new.closed) == (True, False)
        new.send(GET)
        proxy.upstream_transports[0].send(OK)
        assert new.written.endswith(b"ok")
        assert new.closed
        await drain


@pytest.mark.virtual_time
async def test_drain_waits_for_a_connection_that_opens_after_the_last_has_closed() -> None:
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        first = proxy.connect_client()
        first.send(GET)
        proxy.upstream_transports[0].send(OK)

        # The drain closes the idle connection, while another is still in its handshake.
        proxy.server._admission.opening[asyncio.create_task(asyncio.sleep(0.1))] = now()
        drain = asyncio.create_task(proxy.server.drain(WAIT_TIMEOUT))
        await proxy.settle()
        assert first.closed

        late = proxy.connect_client()
        late.send(GET)
        await advance_time(1)
        assert not drain.done()

        proxy.upstream_transports[0].send(OK)
        await advance_time(0.1)
        assert late.written.endswith(b"ok")
        assert drain.done()


@pytest.mark.virtual_time
async def test_drain_finishes_when_request_body_ends() -> None:
    async with proxy_rig(buffering="off") as proxy:
        proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\nha")
        await advance_time(0.2)  # Let the proxy stop buffering and forward the incomplete request.
        proxy.upstream_transports[0].send(OK)
        drain = asyncio.create_task(proxy.server.drain(WAIT_TIMEOUT))
        await proxy.settle()
        client.send(b"lf")
        started_at = now()
        await drain
        assert now() - started_at < 1


@pytest.mark.virtual_time
async def test_closed_tunnel_finishes_the_connection() -> None:
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        client, connection = connect_non_reading_client(proxy)
        client.send(UPGRADE)
        proxy.upstream_transports[0].send(SWITCH + b"hello")
        connection.eof_received()
        proxy.upstream_transports[0].send_eof()
        await proxy.settle()
        assert (client.closed, client.reset) == (True, False)
        connection.handle_timeout()
        assert not client.reset


@pytest.mark.virtual_time
async def test_half_close_before_upgrade_reaches_tunnel() -> None:
    async with proxy_rig(half_close=True) as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(UPGRADE + b"all that I say")
        client.send_eof()
        replica.send(SWITCH)
        assert replica.written.endswith(b"all that I say")
        assert replica.half_closed
        replica.send_eof()
        assert (client.closed, replica.closed) == (True, True)


@pytest.mark.virtual_time
async def test_eof_aborts_event_stream() -> None:
    async with proxy_rig() as proxy:
        proxy.add_idle_connection()
        client, connection = connect_non_reading_client(proxy)
        client.send(GET)
        proxy.upstream_transports[0].send(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n"
        )
        assert not connection.eof_received()
        assert client.reset
        await proxy.settle()
        assert proxy.upstream_transports[0].lost


def test_early_response_from_non_reading_replica_closes_connection() -> None:
    """RFC 9112, section 9.5: otherwise, the unsent part of the request holds the connection forever."""
    asyncio.run(run_early_response())


async def run_early_response() -> None:
    writers: list[asyncio.StreamWriter] = []
    made: list[Http1UpstreamConnection] = []
    loop = asyncio.get_running_loop()

    async def read_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writers.append(writer)

    async with asyncio.timeout(WAIT_TIMEOUT), proxy_rig() as lane:
        replica = await asyncio.start_server(read_nothing, "127.0.0.1", 0)
        pool = lane.server.get_http1_pool(lane.service, lane.upstreams[0])

        async def connect() -> Http1UpstreamConnection:
            address = replica.sockets[0].getsockname()
            make: Any = lambda: Http1UpstreamConnection(pool, pool.batch)  # noqa: E731
            made.append((await loop.create_connection(make, *address))[1])
            return made[0]

        pool.open = connect  # type: ignore[method-assign]
        listener = socket.create_server(("127.0.0.1", 0))
        address = listener.getsockname()
        await lane.server.listen(listener)
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 90000000\r\n\r\n" + bytes(30_000_000))
        await wait_until(lambda: bool(writers and made and made[0].is_write_paused), within=WAIT_TIMEOUT)
        writers[0].write(OK.replace(b"200 OK", b"403 Forbidden"))
        await reader.readuntil(b"\r\n\r\nok")
        await wait_until(lambda: made[0].parser.state is Http1ClientPhase.CLOSED, within=WAIT_TIMEOUT)
        writer.close()
        writers[0].close()
        replica.close()


class FailingConnection:
    """A client connection that raises an error when its timeout expires."""

    is_disconnected = False
    deadline = 0.0

    def __init__(self, lane: ProxyServer) -> None:
        self.peer = make_peer()
        self.defects: list[BaseException] = []
        self._lane = lane

    def handle_timeout(self) -> None:
        raise RuntimeError("nobody foresaw this")

    def handle_internal_error(self, error: BaseException) -> None:
        self.defects.append(error)
        self._lane.unregister(self)

    def abort(self) -> None: ...

    def check_delivery(self) -> None:
        pass

    def drain(self) -> None: ...


@pytest.mark.virtual_time
async def test_internal_error_does_not_stop_other_timeouts() -> None:
    async with proxy_rig(idle_timeout=1) as proxy:
        defective, usual = FailingConnection(proxy.server), proxy.connect_client()
        proxy.server.admit(defective)
        await wait_until(lambda: usual.lost, within=5)
        assert len(defective.defects) == 1


@pytest.mark.virtual_time
async def test_local_response_closes_http10_connection() -> None:
    """RFC 9112, section 9.3: without `Connection: keep-alive`, the client waits for the close."""
    async with proxy_rig(replicas=0) as proxy:
        client = proxy.connect_client()
        client.send(b"GET /x HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        await proxy.settle()
        assert client.written.startswith(b"HTTP/1.1 503 ")
        assert b"\r\nconnection: close\r\n" in client.written
        assert client.closed
