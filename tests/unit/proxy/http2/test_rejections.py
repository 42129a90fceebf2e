"""Responses to HTTP/2 requests that the load balancer rejects."""

import pytest

from loadbalancer.proxy.http2.frames import PREFACE, Http2Setting
from loadbalancer.proxy.message.raw_head import Header
from tests.support.proxy.http2_frames import (
    DATA,
    GET,
    POST,
    SETTINGS,
    WINDOW,
    frame,
    headers,
    parse_frames,
    setting,
    uint32,
)
from tests.support.proxy.rig import proxy_rig


@pytest.mark.parametrize(
    ("more", "status"), [([(b"x", b"y" * 2000)], b"431"), ([(b"x", b"\x01")], b"400")], ids=["large", "odd"]
)
@pytest.mark.parametrize("method", [b"GET", b"HEAD"])
async def test_rejection_of_head_has_no_body(method: bytes, more: list[Header], status: bytes) -> None:
    """A body would make the client abort the connection, with all other requests on it."""
    async with proxy_rig(max_head=2000) as proxy:
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + headers(1, [(b":method", method), *GET[1:], *more]))
        await proxy.settle()
        seen = parse_frames(client.written)
        client.disconnect()
    assert seen.heads[1][0][0] == (b":status", status)
    assert (1 in seen.data, seen.ended) == (method == b"GET", [1])


async def test_no_rejection_after_early_response() -> None:
    """The client reads the early response slowly, and sends a body that exceeds the limit."""
    async with proxy_rig(max_body=10) as proxy:
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        small = frame(SETTINGS, 0, 0, setting(Http2Setting.INITIAL_WINDOW_SIZE, 2))
        client.send(PREFACE + small + headers(1, [*POST, (b"content-type", b"a/b")], ends=False))
        client.send(frame(DATA, 0, 1, b"x" * 10))
        await proxy.settle()
        (waiting,) = proxy.server.buffering
        waiting.resume(None)  # a tick has passed without the end of the body
        replica.send(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 5\r\n\r\nearly")
        await proxy.settle()
        client.send(frame(DATA, 0, 1, b"y"))
        await proxy.settle()
        client.send(frame(WINDOW, 0, 1, uint32(100)))
        await proxy.settle()
        seen = parse_frames(client.written)
        client.disconnect()
    assert [head[0] for head in seen.heads[1]] == [(b":status", b"403")]
    assert (seen.data[1], seen.ended) == (b"early", [1])
