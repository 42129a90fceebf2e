"""The TCP relay, between two loopback addresses that have the same port."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing

import pytest

from loadbalancer.net.relay import serve_relays

pytestmark = pytest.mark.linux("several loopback addresses")


async def greet_and_echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        writer.write(b"hello\n")
        writer.write(await reader.read())


@asynccontextmanager
async def connect(*hosts: str) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    async def list_hosts() -> tuple[str, ...]:
        return hosts

    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        server = await asyncio.start_server(greet_and_echo, "127.0.0.2", port)
        async with server, serve_relays([listener], list_hosts):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                yield reader, writer


async def test_the_next_host_speaks_first_and_responds_after_a_half_close() -> None:
    data = bytes(range(256)) * 20_000
    async with connect("127.0.0.3", "127.0.0.2") as (reader, writer):
        assert await reader.readline() == b"hello\n"
        writer.write(data)
        writer.write_eof()
        assert await reader.read() == data


async def test_the_connection_closes_if_no_host_accepts() -> None:
    async with connect("127.0.0.3") as (reader, _):
        assert await reader.read() == b""
