"""Idle and linger timeouts of HTTP/2 connections."""

import pytest

from loadbalancer.net.tcp_transport import LINGER_SECONDS
from loadbalancer.proxy.downstream.stream import TUNNEL_LINGER_SECONDS
from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from loadbalancer.proxy.message.websocket_handshake import compute_websocket_accept
from tests.support.fleet.fakes import advance_time
from tests.support.proxy.http2_frames import DATA, END_STREAM, POST, SETTINGS, frame, headers, parse_frames
from tests.support.proxy.rig import parse_request, proxy_rig

SWITCHING_PROTOCOLS = (
    b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Accept: %b\r\n\r\n"
)

pytestmark = pytest.mark.parametrize("kind", ["fast", "asgi"])


@pytest.mark.virtual_time
async def test_closes_only_idle_connection(kind: str) -> None:
    async with proxy_rig(lane=kind, idle_timeout=1, private=["/a"]) as proxy:
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS))
        for stream in range(1, 21, 2):
            client.send(headers(stream))
            await advance_time(0.3)
        assert (len(parse_frames(client.written).ended), parse_frames(client.written).goaway) == (
            10,
            None,
        )
        (connection,) = proxy.server._connections
        assert connection.deadline > proxy.server.now, "the lane need not look at it before"
        await advance_time(1.5)
        assert client.closed or client.half_closed


@pytest.mark.virtual_time
async def test_discards_body_after_early_response(kind: str) -> None:
    async with proxy_rig(lane=kind, private=["/a"]) as proxy:
        client, upload = proxy.connect_client(), [*POST, (b"content-length", b"99")]
        client.send(PREFACE + frame(SETTINGS))
        client.send(headers(1, upload, ends=False) + headers(3, upload, ends=False))
        await advance_time(0.5)
        client.send(frame(DATA, END_STREAM, 1, b"cut short") + frame(DATA, 0, 3, b"goes on"))
        await advance_time(0.5)
        assert (parse_frames(client.written).ended, parse_frames(client.written).reset) == ([1, 3], {})
        await advance_time(LINGER_SECONDS)
        assert (parse_frames(client.written).reset, parse_frames(client.written).goaway) == (
            {3: Http2ErrorCode.NO_ERROR},
            None,
        )


@pytest.mark.virtual_time
async def test_websocket_client_has_time_for_its_close_frame(kind: str) -> None:
    handshake = [
        (b":method", b"CONNECT"),
        (b":protocol", b"websocket"),
        *POST[1:],
        (b"sec-websocket-version", b"13"),
    ]

    async with proxy_rig(lane=kind) as proxy:
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS))
        client.send(headers(1, handshake, ends=False) + headers(3, handshake, ends=False))
        await advance_time(0.5)

        for replica in proxy.upstream_transports:
            accept = compute_websocket_accept(parse_request(replica.written))
            replica.send(SWITCHING_PROTOCOLS % accept)
            replica.send_eof()
        await advance_time(TUNNEL_LINGER_SECONDS - 2)
        assert sorted(parse_frames(client.written).ended) == [1, 3]
        assert not parse_frames(client.written).reset

        client.send(frame(DATA, END_STREAM, 1, b"close frame"))
        await advance_time(4)
        assert parse_frames(client.written).reset == {3: Http2ErrorCode.NO_ERROR}
