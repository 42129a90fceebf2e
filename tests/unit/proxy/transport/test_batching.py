"""A busy proxy batches reads and writes, and preserves the order of data and EOF."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from structlog.testing import capture_logs

from loadbalancer.proxy.http2.frames import PREFACE
from loadbalancer.proxy.transport.batching import (
    BATCHING_THRESHOLD,
    FAIR_SHARE_BYTES,
    MAX_BATCH_SIZE,
    BatchedTransport,
    IoBatch,
)
from loadbalancer.util.clock_and_random import precise_time
from tests.support.proxy import http2_frames as frames
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig, unchecked_proxy_rig

SHORT = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


def get(target: bytes) -> bytes:
    return b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % target


class Sink(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None: ...


def make_transports(count: int, batch: IoBatch) -> tuple[list[FakeTransport], list[BatchedTransport]]:
    batch.in_flight = BATCHING_THRESHOLD + 1
    made = [FakeTransport() for _ in range(count)]
    for wire in made:
        wire.connect(Sink())
    return made, [BatchedTransport(wire, batch) for wire in made]


def reraise(error: BaseException) -> None:
    raise error


async def test_writes_flush_at_end_of_iteration() -> None:
    ends, transports = make_transports(3, IoBatch(reraise))
    for number, transport in enumerate(transports):
        transport.write_batched(b"%d" % number)
    assert [end.written for end in ends] == [b""] * 3
    await asyncio.sleep(0)
    assert [end.written for end in ends] == [b"0", b"1", b"2"]
    transports[0].write_batched(b"again")
    await asyncio.sleep(0)
    assert ends[0].written == b"0again"


async def test_full_batch_flushes_immediately() -> None:
    [end], [transport] = make_transports(1, IoBatch(reraise))
    for _ in range(MAX_BATCH_SIZE - 1):
        transport.write_batched(b"x")
    assert end.written == b""
    transport.write_batched(b"y")
    assert end.written == b"x" * (MAX_BATCH_SIZE - 1) + b"y"
    transport.write_batched(b"z")
    await asyncio.sleep(0)
    assert end.written.endswith(b"yz")


@pytest.mark.parametrize("step", ["write", "write_eof", "close", "abort", "detach"])
async def test_queued_writes_precede_other_operations(step: str) -> None:
    [end], [transport] = make_transports(1, IoBatch(reraise))
    transport.write_batched(b"posted,")
    getattr(transport, step)(*([b"written"] if step == "write" else []))
    assert end.written == (b"posted,written" if step == "write" else b"posted,")
    assert end.half_closed is (step == "write_eof")
    assert end.closed is transport.is_closing() is (step in ("close", "abort"))
    await asyncio.sleep(0)
    assert end.written.count(b"posted") == 1


async def test_closed_connection_drops_only_its_write() -> None:
    ends, transports = make_transports(3, IoBatch(reraise))
    for transport in transports:
        transport.write_batched(b"message")
    ends[1].disconnect()
    await asyncio.sleep(0)
    assert [end.written for end in ends] == [b"message", b"", b"message"]


async def test_write_error_is_reported_and_isolated() -> None:
    defects: list[BaseException] = []
    ends, transports = make_transports(3, IoBatch(defects.append))

    def fail(data: bytes) -> None:
        raise RuntimeError("no")

    ends[1].on_write = fail
    for transport in transports:
        transport.write_batched(b"message")
    await asyncio.sleep(0)
    assert [str(error) for error in defects] == ["no"]
    assert ends[2].written == b"message"


async def test_write_during_flush_joins_next_batch() -> None:
    [one, other], [first, second] = make_transports(2, IoBatch(reraise))
    one.on_write = lambda data: second.write_batched(b"more")
    first.write_batched(b"message")
    await asyncio.sleep(0)
    assert one.written == b"message"
    await asyncio.sleep(0)
    assert other.written == b"more"


async def enable_batching(fast: ProxyRig) -> tuple[FakeTransport, FakeTransport]:
    """Make the proxy batch its fast-path writes. Return an idle upstream connection and a client."""
    fast.add_in_flight(BATCHING_THRESHOLD + 1)
    return fast.add_idle_connection(), fast.connect_client()


async def test_busy_server_batches_writes() -> None:
    async with proxy_rig() as proxy:
        replica, client = await enable_batching(proxy)
        client.send(get(b"/a"))
        assert not replica.written
        await proxy.settle()
        assert replica.written.startswith(b"GET /a ")
        replica.send(SHORT)
        assert not client.written
        await proxy.settle()
        assert client.written.startswith(b"HTTP/1.1 200 OK\r\n")
        assert client.written.endswith(b"\r\n\r\nok")
        client.disconnect()


async def test_error_follows_queued_response() -> None:
    async with proxy_rig() as proxy:
        replica, client = await enable_batching(proxy)
        client.send(get(b"/a"))
        await proxy.settle()
        client.send(b"no HTTP at all\r\n\r\n")  # The error must follow the current response.
        replica.send(SHORT)
        await proxy.settle()
        assert client.written.startswith(b"HTTP/1.1 200 ")
        assert client.written.index(b"ok") < client.written.index(b"HTTP/1.1 400 ")


async def test_last_response_is_written_before_close() -> None:
    async with proxy_rig() as proxy:
        replica, client = await enable_batching(proxy)
        client.send(b"GET /a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        await proxy.settle()
        replica.send(SHORT)
        await proxy.settle()
        assert client.closed
        assert client.written.endswith(b"connection: close\r\n\r\nok")


async def test_client_disconnect_closes_upstream_connection() -> None:
    async with proxy_rig() as proxy:
        replica, client = await enable_batching(proxy)
        client.send(get(b"/a"))
        client.disconnect()
        await proxy.settle()
        assert replica.closed, "its answer is nobody's"


async def test_retries_when_upstream_closes_before_flush() -> None:
    async with proxy_rig() as proxy:
        replica, client = await enable_batching(proxy)
        client.send(get(b"/first"))
        await proxy.settle()
        replica.send(SHORT)
        await proxy.settle()
        client.send(get(b"/second"))
        proxy.server.batch.process_pending(client.protocol)
        replica.disconnect()
        await proxy.settle()
        [_, fresh] = proxy.upstream_transports
        assert b"/second" in fresh.written
        assert b"/second" not in replica.written
        fresh.send(SHORT)
        await proxy.settle()
        assert client.written.count(b"\r\n\r\nok") == 2
        client.disconnect()


async def serve_first_request(fast: ProxyRig) -> tuple[FakeTransport, FakeTransport]:
    """Return an upstream connection and a client of a busy proxy that defers their next packets."""
    behind, client = await enable_batching(fast)
    client.send(get(b"/first"))
    await fast.settle()
    behind.send(SHORT)
    await fast.settle()
    behind.written = client.written = b""
    return behind, client


async def test_idle_server_does_not_batch() -> None:
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        for number in (1, 2):
            client.send(get(b"/a"))
            assert replica.written.count(b"GET /a ") == number
            replica.send(SHORT)
            assert client.written.count(b"\r\n\r\nok") == number
        assert proxy.server.batch.in_flight == 0


async def test_reads_are_deferred_to_end_of_iteration() -> None:
    async with proxy_rig() as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(get(b"/a"))
        assert proxy.in_flight == 0
        await asyncio.sleep(0)
        assert replica.written.startswith(b"GET /a ")
        client.disconnect()


@pytest.mark.parametrize("size", [5, FAIR_SHARE_BYTES + 1])
async def test_deferred_packets_keep_order(size: int) -> None:
    async with proxy_rig() as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(b"PUT /a HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % size)
        client.send(b"~" * size)
        await proxy.settle()
        assert replica.written.endswith(b"\r\n\r\n" + b"~" * size)
        replica.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % size)
        replica.send(b"^" * size)
        await proxy.settle()
        assert client.written.endswith(b"\r\n\r\n" + b"^" * size)


@pytest.mark.parametrize(
    "end",
    [FakeTransport.send_eof, FakeTransport.disconnect, lambda wire: wire.disconnect(ConnectionResetError())],
)
async def test_response_precedes_upstream_close(end: Callable[[FakeTransport], None]) -> None:
    async with proxy_rig() as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(b"POST /a HTTP/1.1\r\nHost: x\r\n\r\n")
        await proxy.settle()
        replica.send(SHORT)
        end(replica)
        await proxy.settle()
        assert client.written.startswith(b"HTTP/1.1 200 ")


async def test_request_precedes_half_close() -> None:
    async with proxy_rig(half_close=True) as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(get(b"/a"))
        client.send_eof()
        await proxy.settle()
        replica.send(SHORT)
        await proxy.settle()
        assert (client.written[-2:], client.closed) == (b"ok", True)


async def test_drain_serves_deferred_request() -> None:
    async with proxy_rig() as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(get(b"/a"))
        client.protocol.drain()
        await proxy.settle()
        replica.send(SHORT)
        await proxy.settle()
        assert client.written.endswith(b"ok")


async def test_idle_close_drops_deferred_request() -> None:
    """The client will retry the request, even a POST."""
    async with proxy_rig() as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(b"POST /a HTTP/1.1\r\nHost: x\r\n\r\n")
        client.protocol.handle_timeout()
        await proxy.settle()
        assert (replica.written, client.closed) == (b"", True)


async def test_extra_upstream_bytes_reach_no_other_client() -> None:
    async with proxy_rig() as proxy:
        replica, other = await serve_first_request(proxy)
        client = proxy.connect_client()
        client.send(get(b"/a"))
        await proxy.settle()
        other.send(get(b"/b"))
        replica.send(SHORT)
        replica.send(SHORT.replace(b"ok", b"no"))
        await proxy.settle()
        assert (client.written[-2:], other.written, replica.closed) == (b"ok", b"", True)
        other.disconnect()


async def test_full_read_batch_is_processed_immediately() -> None:
    async with proxy_rig() as proxy:
        pairs = [await serve_first_request(proxy) for _ in range(MAX_BATCH_SIZE)]
        for _, client in pairs:
            assert proxy.in_flight == 0
            client.send(get(b"/a"))
        assert proxy.in_flight == MAX_BATCH_SIZE
        for _, client in pairs:
            client.disconnect()


async def test_packet_during_batch_is_processed() -> None:
    async with proxy_rig() as proxy:
        _, other = await serve_first_request(proxy)
        _, client = await serve_first_request(proxy)
        client.send(b"no HTTP at all\r\n\r\n")
        client.on_write = lambda _: other.send(get(b"/b"))
        await asyncio.sleep(0)
        assert (client.written[:12], proxy.in_flight) == (b"HTTP/1.1 400", 1)
        other.disconnect()


async def test_drain_serves_deferred_http2_request() -> None:
    async with proxy_rig() as proxy:
        replica, client = await enable_batching(proxy)
        client.send(PREFACE + frames.frame(frames.SETTINGS))
        await proxy.settle()
        client.send(frames.headers(1))
        client.protocol.drain()
        await proxy.settle()
        assert replica.written.startswith(b"GET /")
        client.disconnect()


def fails_once(error: Exception) -> Callable[..., Any]:
    errors = [error]

    def call(*_: object) -> None:
        if errors:
            raise errors.pop()

    return call


@pytest.mark.parametrize("others", [0, BATCHING_THRESHOLD + 1], ids=["calm", "busy"])
@pytest.mark.parametrize("http2", [False, True], ids=["http1", "http2"])
async def test_internal_error_after_response_is_isolated(others: int, http2: bool) -> None:
    with capture_logs() as records:
        async with unchecked_proxy_rig() as proxy:
            proxy.add_in_flight(others)
            pairs = []
            first = PREFACE + frames.frame(frames.SETTINGS) + frames.headers(1) if http2 else get(b"/")
            for _ in range(2):
                pairs.append((proxy.add_idle_connection(), proxy.connect_client()))
                pairs[-1][1].send(first)
                await proxy.settle()
            read_clock = fails_once(RuntimeError("unforeseen"))  # The next reading ends a request.
            proxy.server.accounting.clock = lambda: read_clock() or precise_time()
            for replica, _ in pairs:
                replica.send(SHORT)
            await proxy.settle()
            (_, unlucky), (_, other) = pairs
            assert (unlucky.closed, other.closed, other.written[-2:]) == (not http2, False, b"ok")
    assert [record["reason"] for record in records] == ["RuntimeError('unforeseen')"]


async def test_error_in_error_handler_is_isolated() -> None:
    with capture_logs() as records:
        async with unchecked_proxy_rig() as proxy:
            (_, other), (_, unlucky) = await serve_first_request(proxy), await serve_first_request(proxy)
            unlucky.on_write = fails_once(RuntimeError("first"))
            unlucky.abort = fails_once(RuntimeError("second"))  # type: ignore[method-assign]
            unlucky.send(b"no HTTP at all\r\n\r\n")
            other.send(get(b"/a"))
            await proxy.settle()
            assert proxy.in_flight == 1
            other.disconnect()
    assert [record["reason"] for record in records] == ["RuntimeError('first')", "RuntimeError('second')"]


@pytest.mark.parametrize("half_close", [False, True])
async def test_early_response_precedes_client_eof(
    half_close: bool,
) -> None:
    async with proxy_rig(half_close=half_close, buffering="off") as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(b"PUT /a HTTP/1.1\r\nHost: x\r\nContent-Length: 999999\r\n\r\n")
        await proxy.settle()
        replica.send(b"HTTP/1.1 413 Large\r\nContent-Length: 0\r\n\r\n")
        client.send_eof()
        await proxy.settle()
        assert client.written.startswith(b"HTTP/1.1 413 ")


async def test_event_stream_end_precedes_client_eof() -> None:
    async with proxy_rig() as proxy:
        replica, client = await serve_first_request(proxy)
        client.send(get(b"/a"))
        await proxy.settle()
        replica.send(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        await proxy.settle()
        replica.send(b"3\r\nbye\r\n0\r\n\r\n")
        client.send_eof()
        await proxy.settle()
        assert client.written.endswith(b"bye\r\n0\r\n\r\n")
