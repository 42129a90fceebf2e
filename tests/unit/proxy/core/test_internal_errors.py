"""An internal error is logged with its traceback, returns 500, and is not blamed on a replica."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from tests.support.proxy.rig import FakeTransport, ProxyRig, unchecked_proxy_rig

GET = b"GET /x HTTP/1.1\r\nHost: x\r\n\r\n"
RESPONSE = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"


def raise_internal_error(*args: Any, **kwargs: Any) -> Any:
    raise ZeroDivisionError("a defect")


def fail_next_write(wire: FakeTransport) -> None:
    """Make the next write to a transport raise an unexpected exception."""

    def fail(data: bytes) -> None:
        wire.on_write = None
        wire.written = wire.written.removesuffix(data)
        raise_internal_error()

    wire.on_write = fail


async def run_exchange(fast: ProxyRig) -> FakeTransport:
    """Send a request in two parts, and its response."""
    client = fast.connect_client()
    for part in (GET[:9], GET[9:]):
        if client.open:
            client.send(part)
    await fast.settle()
    if fast.upstream_transports and fast.upstream_transports[-1].open:
        fast.upstream_transports[-1].send(RESPONSE)
    await fast.settle()
    return client


async def assert_500_then_recovery(fast: ProxyRig, defect: Callable[[], None]) -> None:
    """Check the effects of an internal error in one exchange, and that the next exchange succeeds."""
    with capture_logs() as records:
        defect()
        client = await run_exchange(fast)
    [record] = [record for record in records if record.get("code") == LogCode.INTERNAL_ERROR]
    assert isinstance(record["exc_info"], ZeroDivisionError), "with its trace"
    assert "Host" not in str(record), "and without headers"
    assert client.written.startswith(b"HTTP/1.1 500 ")
    assert b"a defect" not in client.written
    assert b"ZeroDivision" not in client.written
    assert [(one.consecutive_failures, one.in_flight) for one in fast.upstreams] == [(0, 0)]
    assert (await run_exchange(fast)).written.startswith(b"HTTP/1.1 200 "), "and the next request is served"


async def test_error_while_sending_returns_500() -> None:
    async with unchecked_proxy_rig() as proxy:
        await assert_500_then_recovery(proxy, lambda: fail_next_write(proxy.add_idle_connection()))


async def test_error_while_connecting_returns_500(monkeypatch: pytest.MonkeyPatch) -> None:
    async with unchecked_proxy_rig() as proxy:
        pool = proxy.server.get_http1_pool(proxy.service, proxy.upstreams[0])
        opens = pool.open

        async def fail() -> Any:
            monkeypatch.setattr(pool, "open", opens)
            return raise_internal_error()

        await assert_500_then_recovery(proxy, lambda: monkeypatch.setattr(pool, "open", fail))


async def test_error_during_response_aborts_it() -> None:
    async with unchecked_proxy_rig() as proxy:
        with capture_logs() as records:
            client = proxy.connect_client()
            client.send(GET)
            await proxy.settle()
            proxy.upstream_transports[-1].send(RESPONSE[: RESPONSE.index(b"\r\n\r\n") + 4])
            fail_next_write(client)
            proxy.upstream_transports[-1].send(b"2\r\nok\r\n0\r\n\r\n")
            await proxy.settle()
        assert [record.get("code") for record in records] == [LogCode.INTERNAL_ERROR]
        assert client.closed
        assert not client.written.endswith(b"0\r\n\r\n"), "the client sees that it is not whole"
        assert [(one.consecutive_failures, one.in_flight) for one in proxy.upstreams] == [(0, 0)]


async def test_error_while_parsing_closes_only_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    async with unchecked_proxy_rig() as proxy:
        with capture_logs() as records:
            other = proxy.connect_client()
            monkeypatch.setattr(proxy.server.ids, "generated", iter(raise_internal_error, None))
            client = proxy.connect_client()
            client.send(GET)
            monkeypatch.undo()
            await proxy.settle()
        assert [record.get("code") for record in records] == [LogCode.INTERNAL_ERROR]
        assert client.closed
        assert not other.closed


async def test_error_while_forwarding_response_returns_500() -> None:
    async with unchecked_proxy_rig() as proxy:
        proxy.add_idle_connection()
        with capture_logs() as records:
            client = proxy.connect_client()
            client.send(GET)
            fail_next_write(client)
            proxy.upstream_transports[-1].send(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            await proxy.settle()
        assert [record.get("code") for record in records] == [LogCode.INTERNAL_ERROR]
        assert client.written.startswith(b"HTTP/1.1 500 ")
        assert [(one.consecutive_failures, one.in_flight) for one in proxy.upstreams] == [(0, 0)]


async def test_error_after_response_sends_no_second_response() -> None:
    async with unchecked_proxy_rig() as proxy:
        proxy.add_idle_connection()
        with capture_logs() as records:
            client = proxy.connect_client()
            client.send(GET)
            proxy.upstreams[0].on_release = raise_internal_error
            proxy.upstream_transports[-1].send(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            await proxy.settle()
        assert [record.get("code") for record in records] == [LogCode.INTERNAL_ERROR]
        assert client.closed
        assert client.written.count(b"HTTP/1.1 ") == 1


async def test_error_while_picking_returns_500() -> None:
    class Defective:
        pick = raise_internal_error

    for parts in ([GET], [GET[:9], GET[9:]]):
        async with unchecked_proxy_rig() as proxy:
            with capture_logs() as records:
                proxy.source.publish(replace(proxy.source.snapshot, policy=Defective()))
                client = proxy.connect_client()
                for part in parts:
                    client.send(part)
                await proxy.settle()
            assert [record.get("code") for record in records] == [LogCode.INTERNAL_ERROR]
            assert client.written.startswith(b"HTTP/1.1 500 ")
            assert proxy.in_flight == 0


async def test_error_on_new_connection_returns_500() -> None:
    async with unchecked_proxy_rig() as proxy:
        proxy.on_open = fail_next_write
        with capture_logs() as records:
            client = proxy.connect_client()
            client.send(GET)
            await proxy.settle()
        assert [record.get("code") for record in records] == [LogCode.INTERNAL_ERROR]
        assert client.written.startswith(b"HTTP/1.1 500 ")
