"""With HTTP/2 and HTTP/3, the end of a request without a body may arrive long after its headers."""

import pytest

from loadbalancer.proxy.http2.frames import END_STREAM, PREFACE
from loadbalancer.proxy.message.raw_head import get_header_values
from tests.support.proxy import http2_frames as frames
from tests.support.proxy.rig import FakeTransport, ProxyRig, proxy_rig

pytestmark = pytest.mark.parametrize("lane_name", ["fast", "asgi"])


async def open_stream(lane: ProxyRig, method: bytes, seconds: float) -> FakeTransport:
    """Send request headers, and run the proxy's tick as if `seconds` had elapsed."""
    client, fields = lane.connect_client(), [(b":method", method), *frames.GET[1:]]
    client.send(PREFACE + frames.frame(frames.SETTINGS) + frames.headers(1, fields, ends=False))
    await lane.settle()
    lane.server.now += seconds
    lane.server.buffering.popitem()[0].resume(None)
    await lane.settle()
    return client


@pytest.mark.parametrize("method", [b"GET", b"HEAD", b"DELETE", b"OPTIONS"])
@pytest.mark.parametrize("body", [b"", b"query"])
async def test_late_end_does_not_make_a_request_chunked(lane_name: str, method: bytes, body: bytes) -> None:
    async with proxy_rig(lane=lane_name) as proxy:
        client = await open_stream(proxy, method, 0.3)
        client.send(frames.frame(frames.DATA, END_STREAM, 1, body))
        await proxy.settle()
        sent = proxy.upstream_transports[0].written
        client.disconnect()
    assert get_header_values(sent, b"transfer-encoding") == []
    assert get_header_values(sent, b"content-length") == ([b"5"] if body else [])
    assert sent.partition(b"\r\n\r\n")[2] == body


@pytest.mark.parametrize(("method", "seconds"), [(b"POST", 0.3), (b"GET", 10.0)])
async def test_open_stream_is_forwarded_in_chunks(lane_name: str, method: bytes, seconds: float) -> None:
    async with proxy_rig(lane=lane_name, head_timeout=5) as proxy:
        client = await open_stream(proxy, method, seconds)
        assert get_header_values(proxy.upstream_transports[0].written, b"transfer-encoding") == [b"chunked"]
        client.disconnect()
