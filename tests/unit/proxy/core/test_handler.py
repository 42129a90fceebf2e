"""100 Continue, early hints and truncated responses."""

import asyncio

import pytest

from loadbalancer.proxy.core.responses import MAX_BUFFERED_RESPONSE_BYTES
from tests.support.fleet.fakes import advance_time
from tests.support.proxy.rig import FakeTransport, proxy_rig

GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
EXPECTS = b"POST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n"
CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nDate: then\r\nContent-Length: 2\r\n\r\nok"


@pytest.mark.virtual_time
async def test_forwards_100_continue_once_if_expected() -> None:
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(EXPECTS)
        assert b"\r\nexpect: 100-continue\r\n" in replica.written
        replica.send(CONTINUE + CONTINUE)
        assert client.written == CONTINUE
        client.send(b"hello")
        replica.send(OK)
        assert client.written.endswith(b"ok")
        assert b"connection: close" not in client.written
        client.written = b""
        client.send(EXPECTS.replace(b"Expect: 100-continue\r\n", b"") + b"hello")
        replica.send(CONTINUE + OK)
        assert client.written.startswith(b"HTTP/1.1 200 "), "and to nobody else"


@pytest.mark.virtual_time
async def test_sends_100_continue_if_replica_is_silent() -> None:
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(EXPECTS)
        await advance_time(3)
        assert client.written == CONTINUE
        client.send(b"hello")
        replica.send(OK)
        assert client.written.endswith(b"ok")


@pytest.mark.virtual_time
async def test_final_response_to_expect_closes_connection() -> None:
    """RFC 9110, section 10.1.1: the client may omit the body, so the next bytes are ambiguous."""
    for length in (2, MAX_BUFFERED_RESPONSE_BYTES + 1):
        async with proxy_rig() as proxy:
            replica, client = proxy.add_idle_connection(), proxy.connect_client()
            client.send(EXPECTS)
            replica.send(b"HTTP/1.1 413 No\r\nContent-Length: %d\r\n\r\n" % length + b"x" * length)
            assert b"\r\nconnection: close\r\n" in client.written
            assert client.half_closed


@pytest.mark.virtual_time
async def test_forwards_early_hints_except_to_http10() -> None:
    hint = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\nContent-Length: 3\r\n\r\n"
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET)
        replica.send(hint)
        assert client.written == b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
        replica.send(OK)
        old = proxy.connect_client()
        old.send(b"GET /a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        replica.send(hint + OK)
        assert old.written.startswith(b"HTTP/1.1 200 ")


@pytest.mark.virtual_time
async def test_retries_truncated_short_response_and_streams_slow_one() -> None:
    async with proxy_rig(2) as proxy:
        client = proxy.connect_client()
        client.send(GET)
        await proxy.settle()
        proxy.upstream_transports[-1].send(b"HTTP/1.1 200 OK\r\nX: first\r\nContent-Length: 4\r\n\r\nab")
        proxy.upstream_transports[-1].disconnect()
        await proxy.settle()
        assert client.written == b""
        proxy.upstream_transports[-1].send(b"HTTP/1.1 200 OK\r\nX: second\r\nContent-Length: 4\r\n\r\nab")
        await advance_time(0.2)
        assert b"X: second" in client.written
        assert client.written.endswith(b"\r\n\r\nab")
        proxy.upstream_transports[-1].send(b"cd")
        assert client.written.endswith(b"\r\n\r\nabcd")


@pytest.mark.virtual_time
async def test_skips_replica_that_goes_silent_during_connect() -> None:
    async with proxy_rig(2) as proxy:

        def silence(wire: FakeTransport) -> None:
            proxy.on_open = None
            first, second = proxy.upstreams
            silent = first if first.in_flight else second
            silent.fall_silent()

        client, proxy.on_open = proxy.connect_client(), silence
        client.send(GET.replace(b"GET", b"POST"))
        await proxy.settle()
        silent, other = proxy.upstream_transports
        assert silent.written == b""
        other.send(OK)
        assert client.written.startswith(b"HTTP/1.1 200 ")


@pytest.mark.virtual_time
async def test_buffers_short_body_while_draining() -> None:
    post = EXPECTS.replace(b"Expect: 100-continue\r\n", b"")
    async with proxy_rig(buffering="off") as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(post)
        await advance_time(0.2)
        assert replica.written.startswith(b"POST"), "a late body follows its head"
        client.send(b"hello")
        replica.send(OK)
        writes: list[bytes] = []
        replica.on_write = writes.append
        client.send(post)
        drain = asyncio.create_task(proxy.server.drain(10))
        await advance_time(0.003)
        client.send(b"hello")
        assert [(one[:4], one[-5:]) for one in writes] == [(b"POST", b"hello")]
        replica.send(OK)
        await drain
        assert (client.written.count(b"ok"), proxy.server.buffering) == (2, {})
