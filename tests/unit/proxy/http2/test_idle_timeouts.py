"""Idle and linger timeouts of HTTP/2 connections."""

import pytest

from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from loadbalancer.proxy.transport.lingering_close import LINGER_SECONDS
from tests.support.fleet.fakes import advance_time, run
from tests.support.proxy.http2_frames import DATA, END_STREAM, POST, SETTINGS, frame, headers, parse_frames
from tests.support.proxy.rig import proxy_rig

pytestmark = pytest.mark.parametrize("kind", ["fast", "asgi"])


def test_closes_only_idle_connection(kind: str) -> None:
    async def main() -> None:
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

    run(main())


def test_discards_body_after_early_response(kind: str) -> None:
    async def main() -> None:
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

    run(main())
