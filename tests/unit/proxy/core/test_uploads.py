"""When a request body is collected, what happens at the limits, and which exchanges end their connection."""

from typing import Any

import pytest
from structlog.testing import capture_logs

from loadbalancer.log_codes import LogCode
from loadbalancer.proxy.http1.chunked import encode_chunk
from loadbalancer.proxy.transport.spool import LARGE_TAIL_BYTES
from loadbalancer.routing.server_kind import ServerKind
from tests.support.fleet.fakes import advance_time, make_snapshot, run, scenario
from tests.support.proxy.rig import proxy_rig
from tests.support.raw import GET

POST = b"POST /x HTTP/1.1\r\nHost: x\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
EMPTY = b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n"
TOO_LARGE_FOR_MEMORY = b"x" * (LARGE_TAIL_BYTES + 1)


@pytest.mark.parametrize(
    ("buffering", "kind", "header", "is_collected"),
    [
        ("auto", ServerKind.WSGI, b"", True),
        ("auto", ServerKind.CLOSING, b"", True),
        ("auto", ServerKind.UNKNOWN, b"", True),
        ("auto", ServerKind.KEEP_ALIVE, b"", False),
        ("off", ServerKind.WSGI, b"", False),
        ("on", ServerKind.KEEP_ALIVE, b"", True),
        ("on", ServerKind.WSGI, b"Content-Type: application/grpc\r\n", False),
    ],
)
@pytest.mark.parametrize("is_late", [False, True], ids=["in rotation", "starting"])
def test_decision(buffering: str, kind: ServerKind, header: bytes, is_collected: bool, is_late: bool) -> None:
    async def main() -> None:
        async with proxy_rig(buffering=buffering, queue_timeout=2, server_kind=kind) as proxy:
            if is_late:
                proxy.source.publish(make_snapshot([]))
            client = proxy.connect_client()
            client.send(POST + header + CHUNKED + encode_chunk(b"ha", None))
            await advance_time(1)
            proxy.source.publish(make_snapshot(proxy.upstreams))
            await advance_time(10)
            assert proxy.upstreams[0].in_flight == (not is_collected)
            client.send(encode_chunk(b"lf", []))
            await proxy.settle()
            assert (b"content-length: 4\r\n" in proxy.upstream_transports[0].written) == is_collected

    run(main())


@pytest.mark.parametrize(
    ("options", "status"),
    [({}, 100), ({"max_body": 3}, 413), ({"allow": ["198.51.100.1"]}, 403), ({"private": ["/x"]}, 404)],
)
async def test_only_an_admitted_client_is_asked_for_its_body(options: dict[str, Any], status: int) -> None:
    async with proxy_rig(buffering="on", **options) as proxy:
        client = proxy.connect_client()
        client.send(POST + b"Expect: 100-continue\r\nContent-Length: 4\r\n\r\n")
        assert client.written.startswith(b"HTTP/1.1 %d" % status)
        if status == 100:
            replica = proxy.add_idle_connection()
            client.send(b"half")
            assert replica.written.endswith(b"\r\n\r\nhalf")
            assert b"expect" not in replica.written.lower()


@pytest.mark.parametrize(("limit", "status"), [("max_file_bytes", 413), ("max_bytes", 503)])
async def test_at_a_limit_only_a_body_with_a_length_streams(limit: str, status: int) -> None:
    async with proxy_rig(buffering="on") as proxy:
        setattr(proxy.server.spool_storage, limit, 0)
        replica = proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(POST + CHUNKED + encode_chunk(TOO_LARGE_FOR_MEMORY, None))
        assert client.written.startswith(b"HTTP/1.1 %d" % status)
        assert not replica.written

        client = proxy.connect_client()
        client.send(
            POST + b"Content-Length: %d\r\n\r\n" % (len(TOO_LARGE_FOR_MEMORY) + 3) + TOO_LARGE_FOR_MEMORY
        )
        await proxy.settle()
        client.send(b"end")
        assert replica.written.partition(b"\r\n\r\n")[2] == TOO_LARGE_FOR_MEMORY + b"end"


async def test_response_that_does_not_fit_pauses_the_replica() -> None:
    async with proxy_rig(buffering="on") as proxy:
        proxy.server.spool_storage.max_bytes = 0
        replica = proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(GET)
        replica.send(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (len(TOO_LARGE_FOR_MEMORY) + 3))
        client.protocol.pause_writing()
        replica.send(TOO_LARGE_FOR_MEMORY)
        await proxy.settle()
        assert replica.paused
        client.protocol.resume_writing()
        await proxy.settle()
        replica.send(b"end")
        assert client.written.partition(b"\r\n\r\n")[2] == TOO_LARGE_FOR_MEMORY + b"end"


@scenario
async def test_buffered_events_are_not_delayed_and_a_stalled_client_times_out() -> None:
    async with proxy_rig(buffering="on", idle_timeout=5) as proxy:
        replica = proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(GET)
        replica.send(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n" + CHUNKED)
        event = encode_chunk(b"data: 1\n\n", None)
        replica.send(event)
        assert client.written.endswith(event)
        client.protocol.pause_writing()
        for _ in range(2):
            replica.send(event)
            await advance_time(3)
        assert (client.closed, replica.closed) == (True, True)


@scenario
async def test_duplex_upload_streams() -> None:
    async with proxy_rig() as proxy:
        client = proxy.connect_client()
        client.send(POST + CHUNKED)
        await advance_time(1)
        (replica,) = proxy.upstream_transports
        replica.send(b"HTTP/1.1 200 OK\r\n" + CHUNKED)
        for part in (encode_chunk(b"one", None), encode_chunk(b"two", [])):
            client.send(part)
            assert replica.written.endswith(part)
            replica.send(part)
            assert client.written.endswith(part)


@scenario
async def test_stalled_upload_after_an_early_response_is_logged() -> None:
    async with proxy_rig(response_timeout=5) as proxy:
        replica = proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(POST + b"Content-Length: 999999\r\n\r\nha")
        replica.protocol.pause_writing()
        replica.send(EMPTY % 202)
        assert client.written.startswith(b"HTTP/1.1 202")
        assert not replica.closed
        with capture_logs() as records:
            await advance_time(6)
        assert replica.closed
        assert [record["code"] for record in records] == [LogCode.UPLOAD_ABORTED]


@pytest.mark.parametrize(
    ("option", "has_body", "status", "is_reused"),
    [
        ("on", False, 404, True),
        ("on", False, 500, False),
        ("on", True, 200, True),
        ("on", True, 302, False),
        ("on", True, 413, False),
        ("off", False, 200, False),
    ],
)
async def test_only_a_clean_exchange_keeps_its_connection(
    option: str, has_body: bool, status: int, is_reused: bool
) -> None:
    async with proxy_rig(connection_reuse=option) as proxy:
        replica = proxy.add_idle_connection()
        client = proxy.connect_client()
        client.send(POST + b"Content-Length: 1\r\n\r\nx" if has_body else GET)
        replica.send(EMPTY % status)
        assert (client.closed, replica.closed) == (False, not is_reused)
