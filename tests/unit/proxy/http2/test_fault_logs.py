"""Each GOAWAY and each reset for an error is logged, whether its peer is a client or a replica."""

from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.http2.frames import PREFACE, Http2ErrorCode
from tests.support.assertions import assert_mentions
from tests.support.proxy.http2_client import OK
from tests.support.proxy.http2_frames import DATA, GET, GOAWAY, RST, SETTINGS, frame, headers, uint32
from tests.support.proxy.rig import CLIENT, proxy_rig

CONNECTION, STREAM = LogCode.UPSTREAM_CONNECTION_ENDED, LogCode.UPSTREAM_STREAM_RESET
SETTINGS_FRAME = frame(SETTINGS)


async def log_client(frames, **options):
    async with proxy_rig(**options) as proxy:
        client = proxy.connect_client()
        with capture_logs() as records:
            client.send(PREFACE + frame(SETTINGS) + frames)
            await proxy.settle()
        client.disconnect()
    return records


@pytest.mark.parametrize("lane", ["fast", "asgi"])
async def test_malformed_request_is_logged_without_the_value(lane):
    [record] = await log_client(headers(1, [*GET, (b"x(key", b"secret")]), lane=lane)
    assert (record["code"], record["address"]) == (LogCode.CLIENT_STREAM_RESET, CLIENT)
    assert (record["protocol"], record["error"]) == ("HTTP/2", "PROTOCOL_ERROR")
    assert "secret" not in str(record)


async def test_resets_are_throttled_and_do_not_hide_the_goaway():
    malformed = b"".join(headers(number, [*GET, (b"X-%d" % number, b"1")]) for number in range(1, 100, 2))
    records = await log_client(malformed + frame(DATA, 0, 0, b"x"))
    assert [record["code"] for record in records] == [
        *[LogCode.CLIENT_STREAM_RESET] * 3,
        LogCode.CLIENT_CONNECTION_ENDED,
    ]
    assert_mentions(records[0]["reason"], "X-1")


async def test_reason_names_the_authority():
    [record] = await log_client(headers(1, [*GET[:3], (b":authority", b"x ")]))
    assert_mentions(record["reason"], ":authority")


async def test_head_that_never_ends_is_logged():
    async with proxy_rig() as proxy:
        client = proxy.connect_client()
        client.send(PREFACE)
        await proxy.settle()
        with capture_logs() as records:
            proxy.server.previous_tick = proxy.server.now + proxy.server.limits.head_timeout + 1
            client.protocol.handle_timeout()
            await proxy.settle()
    assert [record["code"] for record in records] == [LogCode.CLIENT_CONNECTION_ENDED]


@asynccontextmanager
async def pending_request(greeting=SETTINGS_FRAME):
    """Yield the proxy, a client with a request for stream 1, and a replica that has sent `greeting`."""
    async with proxy_rig(upstream_protocol="h2c") as proxy:
        proxy.use_fake_http2_transports()
        client = proxy.connect_client()
        client.send(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx")
        await proxy.settle()
        [replica] = proxy.upstream_transports
        replica.send(greeting)
        await proxy.settle()
        yield proxy, client, replica
        client.disconnect()


def goaway(code):
    return frame(GOAWAY, 0, 0, uint32(1) + uint32(code) + b"secret")


@pytest.mark.parametrize(
    ("frames", "logged", "in_response"),
    [
        (goaway(Http2ErrorCode.ENHANCE_YOUR_CALM), [(CONNECTION, "ENHANCE_YOUR_CALM")], "ENHANCE_YOUR_CALM"),
        (goaway(0x4242), [(CONNECTION, "an unknown error code")], "GOAWAY"),
        (goaway(Http2ErrorCode.NO_ERROR), [], "S1"),
        (frame(DATA, 0, 0, b"x"), [(CONNECTION, "PROTOCOL_ERROR")], "DATA"),
        (
            frame(RST, 0, 1, uint32(Http2ErrorCode.INTERNAL_ERROR)),
            [(STREAM, "INTERNAL_ERROR")],
            "INTERNAL_ERROR",
        ),
        (frame(RST, 0, 1, uint32(Http2ErrorCode.CANCEL)), [], "CANCEL"),
        (frame(RST, 0, 1, uint32(Http2ErrorCode.NO_ERROR)), [], "NO_ERROR"),
        (headers(1, [*OK, (b"x-key", b"secret\0")]), [(STREAM, "PROTOCOL_ERROR")], "x-key"),
    ],
    ids=["calm", "unknown code", "graceful", "violation", "reset", "cancel", "no error", "malformed"],
)
async def test_error_of_a_replica_is_logged(frames, logged, in_response):
    async with pending_request() as (proxy, client, replica):
        with capture_logs() as records:
            replica.send(frames)
            replica.disconnect()
            await proxy.settle()

    faults = [record for record in records if record["code"] in (CONNECTION, STREAM)]
    assert [(fault["code"], fault["error"]) for fault in faults] == logged
    assert all(fault["replica"] == "S1" for fault in faults)
    assert_mentions(client.written.decode(), "502", in_response)
    assert "secret" not in f"{records}{client.written}"


async def test_replica_that_speaks_http1_is_not_said_to_violate_http2():
    async with pending_request(greeting=b"") as (proxy, _, replica):
        with capture_logs() as records:
            replica.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            await proxy.settle()
    assert [record["code"] for record in records] == [LogCode.REQUEST_FAILED]
