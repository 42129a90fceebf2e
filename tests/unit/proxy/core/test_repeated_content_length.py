"""Identical Content-Length values in a response count as one (RFC 9110, section 8.6)."""

from typing import Any

import pytest

from loadbalancer.proxy.http1.client import Http1ClientState
from loadbalancer.proxy.message.raw_head import get_header_values
from tests.support.proxy import http2_frames as frames
from tests.support.proxy.rig import proxy_rig

IDENTICAL = [(b"2", b"2"), (b"2, 2",), (b"2", b"2,2")]
CONFLICTING = [(b"2", b"3"), (b"2, 3",), (b"2", b""), (b"2,",), (b"+2", b"+2")]


def make_response(lengths: tuple[bytes, ...]) -> bytes:
    headers = b"".join(b"Content-Length: %b\r\nX-Other: 1\r\n" % length for length in lengths)
    return b"HTTP/1.1 200 OK\r\n%b\r\nok" % headers


@pytest.mark.parametrize("lengths", IDENTICAL)
def test_identical_lengths_are_merged_wherever_the_head_is_cut(lengths: tuple[bytes, ...]) -> None:
    data = make_response(lengths)
    for cut in range(1, len(data) - 2):
        state = Http1ClientState("S1")
        state.on_request_sent(b"GET")
        assert state.receive(data[:cut]).error is None
        response = state.receive(data[cut:])
        assert response.head is not None
        assert (get_header_values(response.head.outgoing, b"content-length"), response.body) == (
            [b"2"],
            b"ok",
        )


@pytest.mark.parametrize("lane_name", ["fast", "asgi"])
@pytest.mark.parametrize("protocol", ["http1", "h2c"])
@pytest.mark.parametrize("lengths", IDENTICAL + CONFLICTING)
async def test_client_gets_one_length_or_502(
    lengths: tuple[bytes, ...], protocol: str, lane_name: str
) -> None:
    options: dict[str, Any] = {"upstream_protocol": "h2c"} if protocol == "h2c" else {}
    async with proxy_rig(lane=lane_name, **options) as proxy:
        if protocol == "h2c":
            proxy.use_fake_http2_transports()
        client, response = proxy.connect_client(), make_response(lengths)
        client.send(b"POST / HTTP/1.1\r\nHost: x\r\n\r\n")
        await proxy.settle()
        if protocol == "h2c":
            proxy.upstream_transports[0].send(frames.frame(frames.SETTINGS))
            await proxy.settle()
            fields = [(b":status", b"200"), *((b"content-length", length) for length in lengths)]
            response = frames.headers(1, fields, ends=False) + frames.frame(0, 1, 1, b"ok")
        proxy.upstream_transports[0].send(response)
        await proxy.settle()
        client.disconnect()
    if lengths in IDENTICAL:
        assert (client.written[9:12], get_header_values(client.written, b"content-length")) == (
            b"200",
            [b"2"],
        )
    else:
        assert client.written[9:12] == b"502"
