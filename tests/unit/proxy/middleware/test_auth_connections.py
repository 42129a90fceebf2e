"""The HTTP client for authentication services, against a scripted server on loopback."""

import asyncio
import socket
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trustme
from yarl import URL

from loadbalancer.net import upstream_tls
from loadbalancer.proxy.message.raw_head import parse_headers
from loadbalancer.proxy.middleware import auth_connections
from loadbalancer.proxy.middleware.auth_connections import (
    MAX_BODY_BYTES,
    MAX_HEAD_BYTES,
    AuthConnectionPool,
    AuthResponse,
    AuthResponseReader,
    AuthResponseTooLargeError,
    AuthServiceError,
    AuthUnreachableError,
)
from tests.support.proxy.static_rig import wait_until

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
SILENCE = [b"", b""]
"""A script that reads a request, and keeps the connection open without responding."""


async def get(pool: AuthConnectionPool, seconds: float = 10) -> AuthResponse:
    return await pool.get(
        b"GET / HTTP/1.1\r\nHost: auth\r\n\r\n", asyncio.get_running_loop().time() + seconds
    )


def read(*packets: bytes) -> AuthResponse:
    """Parse the packets of a connection that closes after them."""
    reader = AuthResponseReader()
    return next(filter(None, map(reader.receive, packets)), None) or reader.receive_eof(is_broken=False)


@asynccontextmanager
async def pool_for(
    *scripts: list[bytes], tls: ssl.SSLContext | None = None
) -> AsyncIterator[AuthConnectionPool]:
    """Serve one script of responses on each connection, and close the connection after its last one."""
    remaining = list(scripts)

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            for response in remaining.pop(0):
                await reader.readuntil(b"\r\n\r\n")
                writer.write(response)
        writer.close()

    async with await asyncio.start_server(handle, "127.0.0.1", 0, ssl=tls) as server:
        port = server.sockets[0].getsockname()[1]
        pool = AuthConnectionPool(URL.build(scheme="https" if tls else "http", host="127.0.0.1", port=port))
        try:
            yield pool
        finally:
            pool.close()


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.0 401 No\r\n\r\nno",
        b"HTTP/1.1 401 No\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nno\r\n0\r\n\r\n",
        b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 401 No\r\nContent-Length: 2\r\n\r\nno",
    ],
)
async def test_every_framing_is_read(response: bytes) -> None:
    async with pool_for([response]) as pool:
        decision = await get(pool)
    assert (decision.status, decision.body) == (401, b"no")


async def test_connection_is_reused_and_replaced_when_the_server_closes_it() -> None:
    async with pool_for([OK, OK, b""], [OK]) as pool:
        assert [(await get(pool)).status for _ in range(3)] == [200] * 3


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (b"", AuthUnreachableError),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nsecret", AuthServiceError),
        (b"HTTP/1.1 200 OK\r\nsecret\r\n\r\n", AuthServiceError),
        (b"HTTP/1.1 200 OK\r\nA: secret\x01\r\n\r\n", AuthServiceError),
        (b"HTTP/1.1 101 Upgrade\r\n\r\n", AuthServiceError),
        (b"HTTP/1.1 200 OK\r\nA: " + b"x" * MAX_HEAD_BYTES, AuthResponseTooLargeError),
        (b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * (MAX_BODY_BYTES + 1), AuthResponseTooLargeError),
    ],
    ids=["empty", "truncated", "malformed", "control", "upgrade", "head", "body"],
)
async def test_invalid_response_is_no_decision(response: bytes, error: type[Exception]) -> None:
    async with pool_for([response]) as pool:
        with pytest.raises(error) as raised:
            await get(pool)
        assert pool.is_unused
    assert "secret" not in str(raised.value)


async def test_https_verifies_the_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    authority, server_tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(server_tls)
    async with pool_for([OK], tls=server_tls) as pool:
        with pytest.raises(AuthUnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
            await get(pool)
        client_tls = ssl.create_default_context()
        authority.configure_trust(client_tls)
        monkeypatch.setattr(upstream_tls, "_get_context", lambda _ca, _http2: client_tls)
        assert (await get(pool)).status == 200


async def test_denial_that_is_cut_short_is_not_passed_on() -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 401 Unauthorized\r\n\r\nthe first half of the pa")
        reset_on_close = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset_on_close)
        writer.transport.abort()

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        pool = AuthConnectionPool(URL(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"))
        with pytest.raises(AuthUnreachableError):
            await get(pool)


@pytest.mark.parametrize(
    "response",
    [
        OK,
        b"HTTP/1.1 204 No Content\r\n\r\n",
        b"HTTP/1.1 200\nContent-Length: 2\n\nok",
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK,
        CHUNKED + b"2\r\nok\r\n0\r\nA: b\r\n\r\n",
    ],
)
def test_response_ends_exactly_at_its_last_byte(response: bytes) -> None:
    for cut in range(len(response)):
        assert read(response[:cut], response[cut:]) == read(response)
        with pytest.raises(AuthUnreachableError):
            read(response[:cut])
    for surplus in (b"", b"\r\n", OK):
        reader = AuthResponseReader()
        assert reader.receive(response + surplus) == read(response)
        assert reader.is_reusable == (not surplus)


@pytest.mark.parametrize(
    "response",
    [
        b"\r\n" + OK,
        OK.replace(b"HTTP", b"RTSP"),
        OK.replace(b"200", b"600"),
        OK.replace(b"200", b"2000"),
        OK.replace(b"200", b"101") + OK,
        OK.replace(b"Content", b" Content"),
        OK.replace(b": 0", b" : 0"),
        OK.replace(b": 0", b": -0"),
        OK.replace(b": 0", b": 0\r\nContent-Length: 1"),
        OK.replace(b": 0", b": 0\r\nA: b\rC: d"),
        CHUNKED.replace(b"chunked", b"gzip"),
        CHUNKED.replace(b"chunked", b"chunked\r\nContent-Length: x") + b"0\r\n\r\n",
        CHUNKED + b"1\r\nok\r\n0\r\n\r\n",
    ],
)
def test_malformed_approval_fails_however_it_is_split(response: bytes) -> None:
    for cut in range(len(response)):
        with pytest.raises(AuthServiceError):
            read(response[:cut], response[cut:])


def test_headers_are_returned_unfolded_and_complete() -> None:
    token = b"x" * 30_000
    response = read(b"HTTP/1.1 204 OK\r\nConnection: a\nA: b\r\n\tc\r\n%b\r\n" % (b"T: %b\r\n" % token * 8))
    assert parse_headers(response.head) == [(b"Connection", b"a"), (b"A", b"b c"), *[(b"T", token)] * 8]


@pytest.mark.parametrize("partial", [b"", b"HTTP/1.1 200 OK\r\n\r\nunfinished"])
async def test_request_on_a_reused_connection_times_out(partial: bytes) -> None:
    async with pool_for([OK, partial, b""]) as pool:
        await get(pool)
        with pytest.raises(TimeoutError):
            await get(pool, 0.02)
        assert pool.is_unused


async def test_idle_timeout_applies_only_between_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth_connections, "UPSTREAM_IDLE_SECONDS", 0.1)
    clock = asyncio.get_running_loop().time
    async with pool_for([OK, *SILENCE], [OK, *SILENCE]) as pool:
        await get(pool, 3600)  # Only the idle timeout can close this connection in time.
        await wait_until(lambda: pool.is_unused)
        await get(pool)
        started_at = clock()
        with pytest.raises(TimeoutError):
            await get(pool, 0.2)
        assert clock() - started_at > 0.19


async def test_wait_for_a_slot_times_out_and_cancellation_frees_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth_connections, "MAX_CONNECTIONS", 1)
    async with pool_for([OK, *SILENCE], [OK]) as pool:
        await get(pool)
        first = asyncio.create_task(get(pool))
        await asyncio.sleep(0)
        with pytest.raises(TimeoutError):
            await get(pool, 0.02)
        first.cancel()
        assert (await get(pool)).status == 200
