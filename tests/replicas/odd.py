"""A test replica whose response depends on the path. Some responses violate HTTP.

It writes raw bytes, so that no library corrects them. Unknown paths echo the request as JSON. `/log` lists
how earlier requests ended.
"""

import asyncio
import contextlib
import gzip
import hashlib
import json
import os
import socket
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from urllib.parse import parse_qs, urlsplit

SERVERS: list[asyncio.Server] = []
"""The server, once it runs."""

LOG: list[str] = []
"""Lines about the start and the end of requests, for `/log`."""

TRAILERS_SEEN: list[bytes] = []
"""The trailers of the last chunked body."""

CONNECTIONS = 0
"""Number of connections so far."""

TRAILERS = b"5\r\nhello\r\n0\r\nx-checksum: 5d41\r\n\r\n"


async def read_body(reader: asyncio.StreamReader, headers: dict[str, str]) -> tuple[int, str]:
    """Read a body in parts, and return its length and its digest."""
    digest, length = hashlib.sha256(), 0
    if headers.get("transfer-encoding", "").lower() == "chunked":
        while size := int((await reader.readline()).strip(), 16):
            digest.update(await reader.readexactly(size))
            length += size
            await reader.readexactly(2)
        TRAILERS_SEEN.clear()
        while (line := await reader.readline()) != b"\r\n":
            TRAILERS_SEEN.append(line)
    else:
        left = int(headers.get("content-length", "0"))
        while left:
            chunk = await reader.read(min(left, 1 << 18))
            if not chunk:
                raise EOFError
            digest.update(chunk)
            length += len(chunk)
            left -= len(chunk)
    return length, digest.hexdigest()


def build_response(body: bytes, status: str = "200 OK", *headers: str) -> bytes:
    """Return a raw response with a correct `Content-Length`."""
    head = [f"HTTP/1.1 {status}", *headers, f"Content-Length: {len(body)}", "", ""]
    return "\r\n".join(head).encode("latin-1") + body


MALFORMED_RESPONSES = {
    "/garbage": b"\x00\x01 this is no HTTP\r\n\r\n",
    "/half": b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nonly this",
    "/half-head": b"HTTP/1.1 200 OK\r\nContent-Le",
    "/half-chunk": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\nff\r\nhal",
    "/nothing": b"",
}
"""Paths with a malformed or incomplete response, after which the connection closes."""

FIXED_RESPONSES = {
    "/cookies": build_response(
        b"ok", "200 OK", "Set-Cookie: a=1; Path=/", "Set-Cookie: b=2", "X-A: 1", "x-a: 2"
    ),
    "/gzip": build_response(gzip.compress(b"hello" * 100, mtime=0), "200 OK", "Content-Encoding: gzip"),
    "/redirect": build_response(b"", "302 Found", "Location: http://elsewhere.example/there?a=1"),
    "/teapot": build_response(b"short and stout", "418 I'm a teapot"),
    "/204": b"HTTP/1.1 204 No Content\r\nX-Empty: yes\r\n\r\n",
    "/304": b'HTTP/1.1 304 Not Modified\r\nETag: "abc"\r\n\r\n',
    "/hops": build_response(
        b"ok", "200 OK", "Connection: X-Hop, keep-alive", "X-Hop: 1", "Keep-Alive: timeout=5", "X-End: 2"
    ),
    "/own": build_response(
        b"ok", "200 OK", "Server: odd/1.0", "Date: Thu, 01 Jan 1970 00:00:00 GMT", "Via: 1.1 odd"
    ),
    "/trailers": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: x-checksum\r\n\r\n" + TRAILERS,
    "/early-hints": b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\n" + build_response(b"late"),
    "/double": build_response(b"one") + build_response(b"two, to nobody"),
    "/503": build_response(b"busy", "503 Service Unavailable", "Retry-After: 7"),
}
"""Paths with a fixed response."""


@dataclass(frozen=True)
class Request:
    """A received request.

    Args:
        target: The target as received.
        query: The first value of each query parameter.
        fields: The headers as received.
        headers: Header values by lowercase name.
        connection: The sequence number of the connection.
    """

    method: str
    target: str
    path: str
    query: dict[str, str]
    fields: list[tuple[str, str]]
    headers: dict[str, str]
    connection: int

    @classmethod
    def parse(cls, head: bytes, connection: int) -> "Request":
        line, *lines = head.decode("latin-1").split("\r\n")[:-2]
        method, target, _ = line.split(" ")
        fields = [(name, value.strip()) for name, value in (line.split(":", 1) for line in lines)]
        url = urlsplit(target)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        headers = {name.lower(): value for name, value in fields}
        return cls(method, target, url.path, query, fields, headers, connection)


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serve one connection."""
    global CONNECTIONS
    CONNECTIONS += 1
    connection = CONNECTIONS
    try:
        while True:
            head = await reader.readuntil(b"\r\n\r\n")
            request = Request.parse(head, connection)
            if not await exchange(request, reader, writer):
                return
    except (EOFError, ConnectionError, ValueError):
        pass
    finally:
        writer.close()


async def exchange(request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
    """Handle one request, and return whether the connection stays open."""
    path = request.path
    if path == "/early":
        return await respond_early(request, reader, writer)
    if path == "/broken-upload":
        LOG.append(f"{path} begun")
    try:
        length, digest = await read_body(reader, request.headers)
    except ConnectionResetError:
        LOG.append(f"{path} broke off")
        raise
    if path in CLOSING_HANDLERS:
        await CLOSING_HANDLERS[path](request, reader, writer)
        return False
    if path == "/download":
        await download(request, writer)
        return True
    if path in MALFORMED_RESPONSES:
        writer.write(MALFORMED_RESPONSES[path])
        return False
    if path == "/maybe" and "DIE" in os.environ:
        return False
    if path == "/half-on" and os.environ["HOSTNAME"] == request.query["name"]:
        writer.write(MALFORMED_RESPONSES["/half"])
        return False
    writer.write(await keep_alive_response(request, length, digest))
    await writer.drain()
    return True


async def keep_alive_response(request: Request, length: int, digest: str) -> bytes:
    """Return a keep-alive response, given the length and the hexadecimal SHA-256 of the request body."""
    path = request.path
    if path in FIXED_RESPONSES:
        head, end, body = FIXED_RESPONSES[path].partition(b"\r\n\r\n")
        return head + end + (b"" if request.method == "HEAD" else body)
    if path == "/log":
        return build_response(json.dumps(LOG).encode())
    if path == "/trailing":
        return build_response(b"".join(TRAILERS_SEEN))
    if path == "/maybe" and "FAIL" in os.environ:
        return build_response(b"no", "500 Internal Server Error")
    if path == "/narrow":
        narrow_backlog()
        return build_response(b"")
    if path == "/hold":
        while os.path.exists(request.query["while"]):  # noqa: ASYNC110, ASYNC240
            await asyncio.sleep(0.01)
        return build_response(b"at last")
    if path == "/crash":
        os._exit(1)
    if path == "/block":
        time.sleep(600)  # noqa: ASYNC251
    if path == "/slow":
        await asyncio.sleep(float(request.query["seconds"]))
        return build_response(b"at last")
    description = {
        "method": request.method, "target": request.target, "headers": request.fields,
        "connection": request.connection, "length": length, "sha256": digest,
        "hostname": os.environ["HOSTNAME"],
    }  # fmt: skip
    body = b"" if request.method == "HEAD" else json.dumps(description).encode()
    return build_response(body, "200 OK", "Content-Type: application/json")


def narrow_backlog() -> None:
    """Reduce the listen backlog to one."""
    for listener in SERVERS[0].sockets:
        with socket.socket(fileno=os.dup(listener.fileno())) as copy:
            copy.listen(0)


async def respond_early(request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
    """Respond before reading the request body. Then read it, and close the connection."""
    writer.write(build_response(b"too large", "413 Content Too Large", "Connection: close"))
    await writer.drain()
    await read_body(reader, request.headers)
    return False


async def until_close(request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send a body that ends when the connection closes."""
    writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nuntil the end")


async def never_end(request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send nothing, a partial response or one event, then wait until the peer closes. Log both steps."""
    path = request.path
    if path == "/stall":
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nbeginning")
    if path == "/events":
        writer.write(
            b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        event = b"data: tick\n\n"
        writer.write(b"%x\r\n%s\r\n" % (len(event), event))
    await writer.drain()
    LOG.append(f"{path} begun")
    with contextlib.suppress(ConnectionResetError):
        if await reader.read(1):
            return
    LOG.append(f"{path} left alone {request.query.get('id', '')}".rstrip())


async def upgrade(request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Switch to a protocol that echoes bytes, and send a goodbye after the last byte."""
    writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n")
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()
    writer.write(b", and goodbye")


async def download(request: Request, writer: asyncio.StreamWriter) -> None:
    """Send a large body."""
    length = int(request.query["bytes"])
    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % length)
    chunk = bytes(1 << 18)
    while length:
        writer.write(chunk[: min(length, len(chunk))])
        length -= min(length, len(chunk))
        await writer.drain()


CLOSING_HANDLERS: dict[
    str, Callable[[Request, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
] = {
    "/until-close": until_close,
    "/hang": never_end,
    "/stall": never_end,
    "/events": never_end,
    "/upgrade": upgrade,
}
"""Paths whose response is followed by closing the connection."""


async def main() -> None:
    server = await asyncio.start_server(
        serve, os.environ.get("HOST", "127.0.0.1"), int(os.environ["PORT"]), limit=1 << 20
    )
    SERVERS.append(server)
    await server.serve_forever()


asyncio.run(main())
