"""What HTTP/3 repairs, and how its guards end a request or a connection and log the reason."""

import asyncio

import pytest
from aioquic.buffer import encode_uint_var
from aioquic.h3.connection import ErrorCode, FrameType, encode_frame

from analysis.harness.http3_client import connect_http3
from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.http2.flood_protection import FLOOD_BURST
from loadbalancer.proxy.http3.quic import MAX_UNORDERED_BYTES
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command


@pytest.fixture
def lb():
    """A load balancer for one test, because it throttles the log lines that the tests wait for."""
    with LoadBalancer("--command", replica_command("odd"), "--http3", "--tls-local", replicas=1) as running:
        yield running


def list_logged(lb, code):
    return [record for record in lb.read_log() if record.get("code") == code and "more" not in record]


async def cancel_until(client, how, is_done):
    """Open and cancel streams until `is_done` returns true."""
    async with asyncio.timeout(2 * WAIT_TIMEOUT):
        while not is_done():
            cancelled = [client.open_stream() for _ in range(200)]  # more than may be open at once
            for exchange in cancelled:
                getattr(client.quic, how)(exchange.stream, ErrorCode.H3_REQUEST_CANCELLED)
            client.transmit()
            await cancelled[-1].wait_finished()


async def test_open_request_finishes_when_cancellations_exhaust_the_budget(lb):
    async with connect_http3(lb.port) as client:
        upload = client.start_request("/", "POST", b"a", ends=False)
        await client.request("/")
        settings = client.control

        await cancel_until(client, "reset_stream", lambda: client.control != settings)
        assert client.control[len(settings)] == FrameType.GOAWAY
        assert (await client.request("/")).reset == ErrorCode.H3_REQUEST_REJECTED

        # A distant client has this many requests in transit when the GOAWAY is sent.
        total = len(client.exchanges) + 3 * FLOOD_BURST
        await cancel_until(client, "reset_stream", lambda: len(client.exchanges) >= total)

        client.send(upload, b"b", ends=True)
        assert (await upload.wait_finished()).json["length"] == 2
        assert (await client.wait_terminated()).error_code == ErrorCode.H3_NO_ERROR

    assert [record["error"] for record in list_logged(lb, LogCode.CLIENT_CONNECTION_ENDED)] == ["H3_NO_ERROR"]


@pytest.mark.parametrize("how", ["reset_stream", "stop_stream"])
async def test_client_that_ignores_goaway_is_closed(lb, how):
    async with connect_http3(lb.port) as client:
        client.start_request("/", "POST", b"keeps the connection open", ends=False)
        await cancel_until(client, how, lambda: client.termination is not None)
        assert client.termination.error_code == ErrorCode.H3_EXCESSIVE_LOAD

    errors = [record["error"] for record in list_logged(lb, LogCode.CLIENT_CONNECTION_ENDED)]
    assert errors == ["H3_NO_ERROR", "H3_EXCESSIVE_LOAD"]


async def test_repairs_are_those_of_http2(lb):
    fields = [(b"x-a", b" a\t"), *[(b"cookie", b"c=1")] * 300]
    async with connect_http3(lb.port) as client:
        exchange = await client.request("/ä", "LIST", fields=fields)

    assert (exchange.json["method"], exchange.json["target"]) == ("LIST", "/%C3%A4")
    assert exchange.upstream_headers["x-a"] == "a"
    assert exchange.upstream_headers["cookie"] == "; ".join(["c=1"] * 300)


async def test_faults_are_logged_and_a_normal_close_is_not(lb):
    async with connect_http3(lb.port) as client:
        assert (await client.request("/")).status == 200

    async with connect_http3(lb.port) as client:
        exchange = await client.request("/", fields=[(b"x-key", b"secret\0")])
        assert exchange.reset == ErrorCode.H3_MESSAGE_ERROR
        client.quic.send_stream_data(client.open_stream().stream, encode_frame(FrameType.DATA, b"x"))
        client.transmit()
        await client.wait_terminated()

    # aioquic detects this violation, and closes the connection by itself.
    async with connect_http3(lb.port) as client:
        client.quic.send_stream_data(client.h3._local_control_stream_id, b"", end_stream=True)
        client.transmit()
        await client.wait_terminated()

    [reset] = list_logged(lb, LogCode.CLIENT_STREAM_RESET)
    assert (reset["protocol"], reset["address"], reset["error"]) == (
        "HTTP/3",
        "127.0.0.1",
        "H3_MESSAGE_ERROR",
    )
    assert "x-key" in reset["reason"]
    assert "secret" not in reset["reason"]
    errors = [record["error"] for record in list_logged(lb, LogCode.CLIENT_CONNECTION_ENDED)]
    assert errors == ["H3_FRAME_UNEXPECTED", "H3_CLOSED_CRITICAL_STREAM"]


async def test_connection_window_starts_at_its_limit_and_does_not_grow(lb):
    async with connect_http3(lb.port) as client:
        assert client.quic._remote_max_data == MAX_UNORDERED_BYTES
        upload = await client.request("/", "POST", bytes(3 * MAX_UNORDERED_BYTES))
        assert upload.json["length"] == 3 * MAX_UNORDERED_BYTES
        assert client.quic._remote_max_data - client.quic._remote_max_data_used <= MAX_UNORDERED_BYTES


async def test_large_frame_on_the_control_stream_is_not_buffered(lb):
    async with connect_http3(lb.port) as client:
        header = encode_uint_var(FrameType.MAX_PUSH_ID) + encode_uint_var(1 << 30)
        client.quic.send_stream_data(client.h3._local_control_stream_id, header)
        client.transmit()
        assert (await client.wait_terminated()).error_code == ErrorCode.H3_FRAME_ERROR
