"""The timeouts of both lanes on a virtual clock: each fires on time, and only where it applies."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from analysis.simulation.loop import VirtualTimeLoop
from loadbalancer.proxy.dispatch.dispatcher import PAUSE_GRACE_SECONDS
from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from loadbalancer.proxy.upstream.idle_timeout import FRESH_SECONDS
from tests.support.fleet.fakes import advance_time, make_snapshot, now, run
from tests.support.proxy import http2_frames as frames
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig
from tests.support.raw import GET, parse_statuses

pytestmark = pytest.mark.parametrize("kind", ["fast", "asgi"])

TIMEOUT = 4.0
TOLERANCE = 0.4
"""Seconds by which a timeout may fire late. The proxy checks deadlines every tenth of its shortest timeout.
"""

POST = b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
UPGRADE = b"Connection: Upgrade\r\nUpgrade: echo\r\n\r\n"
HTTP2_PREFACE = PREFACE + frames.frame(frames.SETTINGS)


def run_in_rig(test: Callable[[ProxyRig], Awaitable[None]], kind: str, **options: Any) -> None:
    async def main() -> None:
        async with proxy_rig(lane=kind, **options) as lane:
            await test(lane)

    run(main())


def has_ended(wire: FakeTransport) -> bool:
    return wire.closed or wire.half_closed


async def send(wire: FakeTransport, data: bytes) -> None:
    """Send data, and let the proxy forward it. The proxy buffers a partial message for two ticks."""
    wire.send(data)
    await advance_time(0.15)


async def assert_fires(fired: Callable[[], object], since: float, timeout: float = TIMEOUT) -> None:
    await advance_time(since + timeout - 0.01 - now())
    assert not fired(), "the timeout fired early"
    await advance_time(TOLERANCE + 0.25)
    assert fired(), "the timeout did not fire"


def stall(seconds: float) -> None:
    """Move the clock without running the event loop, as if the process had been suspended."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    loop.now += seconds


# Clients


def test_head_times_out_although_bytes_trickle_in(kind: str) -> None:
    """The ASGI lane has no head timeout: its idle timeout closes the connection without a response."""

    async def test(lane: ProxyRig) -> None:
        client, began = lane.connect_client(), now()
        client.send(b"GET /x HTTP/1.1\r\nHost")
        await advance_time(TIMEOUT / 2)
        client.send(b": x")
        await assert_fires(lambda: has_ended(client), began)
        assert parse_statuses(client.written) == ([408] if kind == "fast" else [])

    run_in_rig(test, kind, **{"head_timeout" if kind == "fast" else "idle_timeout": TIMEOUT})


@pytest.mark.parametrize(
    ("request_bytes", "expected"),
    [(b"", []), (GET, [200]), (POST[:-2], [])],
    ids=["no request", "after a response", "partial body"],
)
def test_idle_timeout_closes_http1(kind: str, request_bytes: bytes, expected: list[int]) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client, began = lane.add_idle_connection(), lane.connect_client(), now()
        if request_bytes:
            await send(client, request_bytes)
        if expected:
            began = now()
            replica.send(OK)
        await assert_fires(lambda: has_ended(client), began)
        assert parse_statuses(client.written) == expected

    run_in_rig(test, kind, idle_timeout=TIMEOUT, buffering="off")


@pytest.mark.parametrize("last_event", ["settings", "response", "refusal", "cancellation"])
def test_idle_timeout_closes_http2(kind: str, last_event: str) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client, began = lane.add_idle_connection(), lane.connect_client(), now()
        await send(client, HTTP2_PREFACE)
        if last_event == "response":
            await send(client, frames.headers(1))
            began = now()
            await send(replica, OK)
            assert frames.parse_frames(client.written).data[1] == b"ok"
        elif last_event == "refusal":
            await send(client, frames.headers(1, [*frames.POST, (b"connection", b"close")]))
            if kind == "asgi":  # Hypercorn treats a malformed request as a connection error.
                assert (frames.parse_frames(client.written).goaway is not None, has_ended(client)) == (
                    True,
                    True,
                )
                return
            assert frames.parse_frames(client.written).reset == {1: Http2ErrorCode.PROTOCOL_ERROR}
        elif last_event == "cancellation":
            await send(client, frames.headers(1, frames.POST, ends=False))
            began = now()
            client.send(frames.frame(frames.RST, 0, 1, Http2ErrorCode.CANCEL.to_bytes(4)))
        await assert_fires(lambda: has_ended(client), began)
        if kind == "fast":
            assert frames.parse_frames(client.written).goaway is not None

    run_in_rig(test, kind, idle_timeout=TIMEOUT)


# Replicas


def test_response_timeout_answers_504_and_closes_the_replica_connection(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client, began = lane.add_idle_connection(), lane.connect_client(), now()
        client.send(GET)
        await assert_fires(lambda: client.written, began)
        assert (parse_statuses(client.written), replica.closed) == ([504], True)

    run_in_rig(test, kind, response_timeout=TIMEOUT)


def test_response_timeout_aborts_a_stalled_body(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client = lane.add_idle_connection(), lane.connect_client()
        await send(client, GET)
        await send(replica, b"HTTP/1.1 200 OK\r\nContent-Length: 300\r\n\r\nfirst")
        await advance_time(TIMEOUT / 2)
        began = now()
        replica.send(b"second")
        await assert_fires(lambda: has_ended(client), began)
        assert (parse_statuses(client.written), replica.closed) == ([200], True)
        assert client.written.endswith(b"firstsecond")

    run_in_rig(test, kind, response_timeout=TIMEOUT)


@pytest.mark.parametrize(
    "rest",
    [b"\r\ndata:", b"Transfer-Encoding: chunked\r\n\r\n5\r\ndata:\r\n", b"Content-Length: 300\r\n\r\ndata:"],
    ids=["until close", "chunked", "length"],
)
def test_event_streams_have_no_response_timeout(kind: str, rest: bytes) -> None:
    """Media types are case-insensitive (RFC 9110, section 8.3.1)."""

    async def test(lane: ProxyRig) -> None:
        replica, client = lane.add_idle_connection(), lane.connect_client()
        await send(client, GET)
        await send(replica, b"HTTP/1.1 200 OK\r\nContent-Type: TEXT/Event-Stream; charset=utf-8\r\n" + rest)
        assert b"data:" in client.written
        await advance_time(5 * TIMEOUT)
        assert not has_ended(client)
        client.disconnect()
        await lane.settle()
        assert replica.closed

    run_in_rig(test, kind, response_timeout=TIMEOUT, idle_timeout=TIMEOUT)


def test_response_that_arrived_during_a_stall_is_not_late(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client = lane.add_idle_connection(), lane.connect_client()
        await send(client, GET)
        stall(2 * TIMEOUT)
        await advance_time(0.001)  # The overdue timers run before the sockets are read.
        await send(replica, OK)
        assert parse_statuses(client.written) == [200]

    run_in_rig(test, kind, response_timeout=TIMEOUT)


def test_request_that_arrived_during_a_stall_gets_the_whole_response_timeout(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client = lane.add_idle_connection(), lane.connect_client()
        await lane.settle()
        stall(2 * TIMEOUT)
        client.send(GET)
        await advance_time(TIMEOUT - 0.01)
        await send(replica, OK)
        assert parse_statuses(client.written) == [200]

    run_in_rig(test, kind, response_timeout=TIMEOUT)


# Upstream keep-alive connections (RFC 9112, section 9.3)


def test_consecutive_posts_share_a_connection(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        client = lane.connect_client()
        for _ in range(20):
            client.send(POST)
            await advance_time(FRESH_SECONDS / 10)
            lane.upstream_transports[-1].send(OK)
            await advance_time(FRESH_SECONDS / 10)
        assert (parse_statuses(client.written), len(lane.upstream_transports)) == ([200] * 20, 1)

    run_in_rig(test, kind)


@pytest.mark.parametrize("closes", ["before the request", "after the request"])
@pytest.mark.parametrize(
    "parts", [[GET], [POST], [POST[:40], POST[40:]]], ids=["GET", "POST", "POST in parts"]
)
def test_replica_that_closes_an_idle_connection_fails_no_request(
    kind: str, parts: list[bytes], closes: str
) -> None:
    async def test(lane: ProxyRig) -> None:
        idle, client = lane.add_idle_connection(), lane.connect_client()
        await send(client, GET)
        await send(idle, OK)
        await advance_time(2 * FRESH_SECONDS)
        idle.written = client.written = b""
        if closes == "before the request":
            idle.send_eof()
        for part in parts:
            client.send(part)
            await lane.settle()
        assert bool(idle.written) == (parts == [GET] and closes == "after the request")
        idle.send_eof()
        await advance_time(0.15)
        _, fresh = lane.upstream_transports
        assert fresh.written.startswith(parts[0][:7])
        await send(fresh, OK)
        assert parse_statuses(client.written) == [200]

    run_in_rig(test, kind)


# Tunnels


def test_tunnel_idle_timeout_restarts_with_each_byte(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        replica, client = lane.add_idle_connection(), lane.connect_client()
        await send(client, GET[:-2] + UPGRADE)
        await send(replica, b"HTTP/1.1 101 Switching Protocols\r\n" + UPGRADE)
        for sender, receiver in [(client, replica), (replica, client)] * 2:
            await advance_time(0.75 * TIMEOUT)
            began = now()
            await send(sender, b"%f" % began)
            assert receiver.written.endswith(b"%f" % began)
        await assert_fires(lambda: has_ended(client), began)
        assert replica.closed

    run_in_rig(test, kind, tunnel_idle_timeout=TIMEOUT, head_timeout=1, idle_timeout=1, response_timeout=1)


# Queues


def test_queued_request_is_forwarded_as_soon_as_a_replica_is_up(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        lane.source.publish(make_snapshot([]))
        client = lane.connect_client()
        client.send(GET)
        await advance_time(TIMEOUT / 2)
        assert not lane.upstream_transports
        lane.source.publish(make_snapshot(lane.upstreams))
        await advance_time(0.001)
        await send(lane.upstream_transports[0], OK)
        assert parse_statuses(client.written) == [200]

    run_in_rig(test, kind, queue_timeout=TIMEOUT)


def test_queue_timeout_answers_503(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        lane.source.publish(make_snapshot([]))
        client, began = lane.connect_client(), now()
        client.send(GET)
        await assert_fires(lambda: client.written, began)
        assert parse_statuses(client.written) == [503]

    run_in_rig(test, kind, queue_timeout=TIMEOUT)


def test_extending_a_pause_does_not_extend_the_wait_of_a_request(kind: str) -> None:
    async def test(lane: ProxyRig) -> None:
        client, began = lane.connect_client(), now()
        lane.source.pause(began + TIMEOUT)
        await send(client, GET)
        lane.source.pause(began + 600)
        await assert_fires(lambda: client.written, began, TIMEOUT + PAUSE_GRACE_SECONDS)
        assert parse_statuses(client.written) == [503]
        assert b"\r\nretry-after: 596\r\n" in client.written.lower()

    run_in_rig(test, kind)
