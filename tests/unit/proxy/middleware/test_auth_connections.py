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
from loadbalancer.proxy.middleware.auth_connections import (
    MAX_BODY_BYTES,
    MAX_HEAD_BYTES,
    AuthConnectionPool,
    AuthResponseTooLargeError,
    AuthServiceError,
    AuthUnreachableError,
)

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
HEADERS = [(b"Host", b"auth")]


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
        decision = await pool.get("/", HEADERS)
    assert (decision.status, decision.body) == (401, b"no")


async def test_connection_is_reused_and_replaced_when_the_server_closes_it() -> None:
    async with pool_for([OK, OK, b""], [OK]) as pool:
        assert [(await pool.get("/", HEADERS)).status for _ in range(3)] == [200] * 3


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
            await pool.get("/", HEADERS)
        assert pool.is_unused
    assert "secret" not in str(raised.value)


async def test_https_verifies_the_certificate(monkeypatch: pytest.MonkeyPatch) -> None:
    authority, server_tls = trustme.CA(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(server_tls)
    async with pool_for([OK], tls=server_tls) as pool:
        with pytest.raises(AuthUnreachableError, match="CERTIFICATE_VERIFY_FAILED"):
            await pool.get("/", HEADERS)
        client_tls = ssl.create_default_context()
        authority.configure_trust(client_tls)
        monkeypatch.setattr(upstream_tls, "_get_context", lambda _ca, _http2: client_tls)
        assert (await pool.get("/", HEADERS)).status == 200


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
            await pool.get("/", HEADERS)
