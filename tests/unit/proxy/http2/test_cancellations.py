"""Cancelled streams neither fail other requests nor let a client start unlimited work (CVE-2023-44487)."""

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.http2.connection import Http2Phase
from loadbalancer.proxy.http2.flood_protection import _DRAIN_BURST, FLOOD_BURST
from loadbalancer.proxy.http2.frames import MAX_STREAM_ID, PREFACE, Http2ErrorCode
from loadbalancer.proxy.http2.server import MAX_STREAMS
from loadbalancer.proxy.http2.stream_table import MAX_CLOSED_STREAMS
from tests.support.proxy import http2_client
from tests.support.proxy.http2_client import OK, REQUEST, make_client_state
from tests.support.proxy.http2_frames import (
    DATA,
    END_STREAM,
    PING,
    POST,
    RST,
    SETTINGS,
    drain_output,
    frame,
    headers,
    make_server_state,
    parse_frames,
    uint32,
)
from tests.support.proxy.rig import proxy_rig

A_PING = frame(PING, 0, 0, bytes(8))


def cancel(stream_id):
    return frame(RST, 0, stream_id, uint32(Http2ErrorCode.CANCEL))


def has_ended(client):
    return client.closed or client.half_closed  # The ASGI lane first closes only its sending side.


def open_and_cancel(first_id, count):
    return b"".join(headers(number) + cancel(number) for number in range(first_id, first_id + 2 * count, 2))


@pytest.mark.parametrize("last", [open_and_cancel(5001, 1), A_PING], ids=["cancellation", "ping"])
def test_open_stream_finishes_when_cancellations_exhaust_the_budget(last):
    state = make_server_state()
    [healthy] = state.receive(headers(1), 1.0)

    state.receive(open_and_cancel(3, FLOOD_BURST), 1.0)
    assert state.state is Http2Phase.OPEN
    state.receive(last, 1.0)
    healthy.send(b"\x88", b"done", [])

    seen = drain_output(state)
    assert (seen.goaway, seen.data, seen.ended) == (Http2ErrorCode.NO_ERROR, {1: b"done"}, [1])


def test_streams_in_transit_are_refused_without_ending_the_drain():
    state = make_server_state()
    state.receive(headers(1) + open_and_cancel(3, FLOOD_BURST + 1), 1.0)
    late = range(5001, 5001 + 2 * MAX_STREAMS, 2)

    for number in late:
        request = headers(number, POST, ends=False) + frame(DATA, END_STREAM, number, b"x")
        assert state.receive(request + cancel(number), 1.0) == {}

    assert state.state is Http2Phase.DRAINING
    assert drain_output(state).reset == dict.fromkeys(late, Http2ErrorCode.REFUSED_STREAM)
    assert [fault.code for fault in state.take_faults()] == [Http2ErrorCode.NO_ERROR]


def test_client_that_ignores_goaway_starts_no_more_requests_and_is_closed():
    state = make_server_state()
    state.receive(headers(1), 1.0)

    started = state.receive(open_and_cancel(3, 2 * FLOOD_BURST + _DRAIN_BURST // 2), 1.0)

    assert len(started) == FLOOD_BURST + 1
    assert (state.state, drain_output(state).goaway) == (Http2Phase.CLOSED, Http2ErrorCode.ENHANCE_YOUR_CALM)


@pytest.mark.parametrize("sent", [A_PING, frame(SETTINGS)], ids=["ping", "settings"])
def test_other_frames_get_no_larger_budget_after_goaway(sent):
    state = make_server_state()
    state.receive(headers(1) + open_and_cancel(3, FLOOD_BURST + 1), 1.0)

    state.receive(sent * FLOOD_BURST, 1.0)
    assert state.state is Http2Phase.DRAINING
    state.receive(sent, 1.0)
    assert state.state is Http2Phase.CLOSED


def test_late_body_of_a_refused_stream_is_ignored():
    state = make_server_state()
    state.receive(headers(1), 1.0)
    state.drain()
    state.receive(headers(3, POST, ends=False) + open_and_cancel(5, 2 * MAX_CLOSED_STREAMS), 1.0)

    state.receive(frame(DATA, END_STREAM, 3, b"late"), 1.0)
    assert state.state is Http2Phase.DRAINING
    state.receive(frame(DATA, END_STREAM, 100_001, b"never opened"), 1.0)
    assert state.state is Http2Phase.CLOSED


def test_request_on_a_skipped_stream_id_ends_a_draining_connection():
    state = make_server_state()
    state.receive(headers(3), 1.0)
    state.drain()

    state.receive(headers(1), 1.0)
    assert state.state is Http2Phase.CLOSED


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.parametrize("cause", ["cancellations", "shutdown"])
@pytest.mark.slow
async def test_calls_in_transit_cut_no_open_stream(lane, cause):
    def call(number):
        return headers(number, POST, ends=False) + frame(DATA, END_STREAM, number) + cancel(number)

    async with proxy_rig(lane=lane) as proxy:
        proxy.refuses_connections = True
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + headers(1))
        await proxy.settle()
        if cause == "shutdown":
            client.protocol.drain()

        for first_id in range(3, 10 * FLOOD_BURST, 20):
            client.send(b"".join(call(number) for number in range(first_id, first_id + 20, 2)))
            await proxy.settle()
        assert not has_ended(client)

        replica.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        await proxy.settle()
        await proxy.settle()
        client.disconnect()

    seen = parse_frames(client.written)
    assert (seen.goaway, seen.data[1]) == (Http2ErrorCode.NO_ERROR, b"ok")


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.parametrize(
    "fault", [A_PING * 2 * FLOOD_BURST, frame(PING, 0, 1, bytes(8))], ids=["flood", "invalid"]
)
@pytest.mark.conformance
async def test_later_goaway_does_not_raise_the_last_stream_id(lane, fault):
    async with proxy_rig(lane=lane) as proxy:
        proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + headers(1))
        await proxy.settle()
        client.protocol.drain()

        for data in (headers(3), fault):
            client.send(data)
            await proxy.settle()
        await proxy.settle()
        client.disconnect()

    assert parse_frames(client.written).last_stream_ids == [1, 1]


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.slow
async def test_announced_drain_gets_no_larger_budget_because_requests_still_start(lane):
    async with proxy_rig(lane=lane) as proxy:
        proxy.refuses_connections = True
        proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + headers(1))
        await proxy.settle()
        proxy.server.is_replaced = True
        client.protocol.drain()

        for first_id in range(3, 4 * FLOOD_BURST, 200):
            client.send(open_and_cancel(first_id, 100))
            await proxy.settle()
        client.disconnect()

    announced, final = parse_frames(client.written).last_stream_ids
    assert final < announced == MAX_STREAM_ID


def test_earlier_cancellation_does_not_excuse_a_flood_of_pings():
    state = make_server_state()
    state.receive(open_and_cancel(1, 1), 1.0)
    state.receive(A_PING * (FLOOD_BURST + 1), 60.0)
    assert state.state is Http2Phase.CLOSED


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.parametrize("ignores_goaway", [False, True], ids=["obeys", "ignores"])
@pytest.mark.slow
async def test_proxy_drains_and_logs(lane, ignores_goaway):
    async with proxy_rig(lane=lane) as proxy:
        proxy.refuses_connections = True
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + headers(1))
        await proxy.settle()

        with capture_logs() as records:
            for first_id in range(3, 20 * FLOOD_BURST + _DRAIN_BURST, 20):
                if has_ended(client) or (
                    not ignores_goaway and parse_frames(client.written).goaway is not None
                ):
                    break
                client.send(open_and_cancel(first_id, 10))
                await proxy.settle()

        if not ignores_goaway:
            replica.send(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
            await proxy.settle()
            await proxy.settle()
        seen, was_closed = parse_frames(client.written), has_ended(client)
        client.disconnect()

    errors = [record["error"] for record in records if record["code"] == LogCode.CLIENT_CONNECTION_ENDED]
    if ignores_goaway:
        assert (was_closed, errors) == (True, ["NO_ERROR", "ENHANCE_YOUR_CALM"])
    else:
        assert (seen.goaway, seen.data[1], errors) == (Http2ErrorCode.NO_ERROR, b"ok", ["NO_ERROR"])


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.slow
async def test_refused_streams_count_toward_the_budget(lane):
    async with proxy_rig(lane=lane) as proxy:
        proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(PREFACE + frame(SETTINGS) + headers(1))
        await proxy.settle()
        client.protocol.drain()

        for first_id in range(3, 2 * _DRAIN_BURST + 8 * FLOOD_BURST, 20):
            if has_ended(client):
                break
            client.send(b"".join(headers(number) for number in range(first_id, first_id + 20, 2)))
            await proxy.settle()
        client.disconnect()

    assert parse_frames(client.written).goaway == Http2ErrorCode.ENHANCE_YOUR_CALM


def make_state_that_forgot_stream_1():
    state = make_client_state()
    for _ in range(2 * MAX_CLOSED_STREAMS):
        stream = state.open_stream(REQUEST)
        http2_client.drain_output(state)
        state.close_stream(stream)
    return state


def test_late_response_of_a_replica_is_ignored():
    state = make_state_that_forgot_stream_1()
    waiting = state.open_stream(REQUEST)
    http2_client.drain_output(state)

    late = headers(1, OK, ends=False) + frame(DATA, END_STREAM, 1, b"late")
    received = state.receive(late + headers(waiting.stream_id, OK))

    assert (list(received), received[waiting].error) == ([waiting], None)
    assert (state.is_usable, state.take_faults()) == (True, [])


@pytest.mark.parametrize("stream_id", [2, 100_001])
def test_response_on_a_stream_that_never_existed_ends_the_connection(stream_id):
    state = make_state_that_forgot_stream_1()
    state.receive(headers(stream_id, OK))
    assert state.is_closed


def test_response_after_the_end_of_a_recent_stream_ends_the_connection():
    state = make_client_state()
    stream = state.open_stream(REQUEST)
    stream.send(b"", b"", [])
    http2_client.drain_output(state)
    state.receive(headers(1, OK))
    state.close_stream(stream)

    state.receive(headers(1, OK))
    assert state.is_closed
