"""Backpressure: the proxy reads from each peer only as fast as the other one receives."""

import pytest

from tests.support.proxy.http2_frames import SETTINGS, frame
from tests.support.proxy.rig import proxy_rig

GET = b"GET /x HTTP/1.1\r\nHost: x\r\n\r\n"
SHORT = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
LONG = b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n"
UPLOAD = b"POST /x HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n"
UPGRADE = b"GET /x HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"
SWITCH = b"HTTP/1.1 101 Switching\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"


async def test_pipelining_pauses_reading() -> None:
    async with proxy_rig() as proxy:
        client = proxy.connect_client()
        client.send(GET + GET + GET[:9])
        await proxy.settle()
        [replica] = proxy.upstream_transports
        for _ in range(2):
            assert client.paused, "there is more than the present request"
            replica.send(SHORT)
            await proxy.settle()
        assert not client.paused
        client.send(GET[9:])
        await proxy.settle()
        replica.send(SHORT)
        assert client.written.count(b"\r\n\r\nok") == 3
        client.disconnect()


async def test_pipelining_pauses_reading_on_fast_path() -> None:
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET)
        assert not client.paused
        client.send(GET)
        assert client.paused
        replica.send(SHORT)
        assert not client.paused
        replica.send(SHORT)
        assert client.written.count(b"\r\n\r\nok") == 2
        client.disconnect()


async def test_slow_replica_pauses_upload() -> None:
    async with proxy_rig(buffering="off") as proxy:
        client = proxy.connect_client()
        client.send(UPLOAD)
        assert client.paused, "there is no connection yet"
        await proxy.settle()
        [replica] = proxy.upstream_transports
        assert not client.paused
        replica.protocol.pause_writing()
        assert client.paused
        replica.protocol.resume_writing()
        assert not client.paused
        client.disconnect()


async def test_slow_client_pauses_response() -> None:
    async with proxy_rig() as proxy:
        client = proxy.connect_client()
        client.send(GET)
        await proxy.settle()
        [replica] = proxy.upstream_transports
        replica.send(LONG + bytes(1000))
        client.protocol.pause_writing()
        assert replica.paused
        client.protocol.resume_writing()
        assert not replica.paused
        replica.send(bytes(99_000))
        assert len(client.written) > 100_000
        client.disconnect()


async def test_slow_client_pauses_response_on_fast_path() -> None:
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET)
        client.protocol.pause_writing()
        assert replica.paused
        client.protocol.resume_writing()
        replica.send(SHORT)
        assert client.written.endswith(b"\r\n\r\nok")
        client.disconnect()


async def test_pooled_connection_resumes_reading() -> None:
    async with proxy_rig() as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET)
        client.protocol.pause_writing()
        replica.protocol.data_received(SHORT)  # The response was already in transit.
        client.disconnect()
        await proxy.settle()
        another = proxy.connect_client()
        another.send(GET)
        await proxy.settle()
        assert proxy.upstream_transports[-1].open
        proxy.upstream_transports[-1].send(SHORT)
        assert another.written.endswith(b"\r\n\r\nok")
        another.disconnect()


async def test_tunnel_applies_backpressure_both_ways() -> None:
    async with proxy_rig() as proxy:
        client = proxy.connect_client()
        client.send(UPGRADE)
        await proxy.settle()
        [replica] = proxy.upstream_transports
        replica.send(SWITCH)
        for here, there in ((client, replica), (replica, client)):
            here.protocol.pause_writing()
            assert there.paused
            here.protocol.resume_writing()
            assert not there.paused
        client.disconnect()


async def test_http2_window_pauses_upload() -> None:
    async with proxy_rig(upstream_protocol="h2c", buffering="off") as proxy:
        proxy.use_fake_http2_transports()
        client = proxy.connect_client()
        client.send(UPLOAD.replace(b"100000", b"900000"))
        await proxy.settle()
        proxy.upstream_transports[0].send(frame(SETTINGS))
        await proxy.settle()
        client.send(bytes(200_000))
        await proxy.settle()
        assert client.paused
        client.disconnect()


@pytest.mark.parametrize("lane", ["fast", "asgi"])
async def test_local_responses_respect_backpressure(lane: str) -> None:
    async with proxy_rig(lane=lane, private=["/x"]) as made:
        client = made.connect_client()
        client.on_write = lambda _: client.protocol.pause_writing()
        client.send(GET * 3)
        await made.settle()
        assert client.written.count(b"HTTP/1.1 404") == 1
        client.on_write = None
        client.protocol.resume_writing()
        await made.settle()
        assert (client.written.count(b"HTTP/1.1 404"), client.paused) == (3, False)
        client.disconnect()
