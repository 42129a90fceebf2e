"""A fault-injecting proxy for PostgreSQL: refused connections, slow logins, hangs and lost responses."""

import asyncio
from contextlib import suppress
from types import TracebackType
from typing import Self

from sqlalchemy import make_url

COMMIT = b"COMMIT"


class DatabaseProxy:
    """Forwards connections during an `async with` block.

    Args:
        url: URL of the database.
    """

    def __init__(self, url: str) -> None:
        self._upstream_url = make_url(url)
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._forwarding = asyncio.Event()
        self._forwarding.set()
        self._is_refusing = False
        self.refused = asyncio.Event()
        """Set when a connection has been refused."""
        self.lose_commits = 0
        """Number of further commits that reach the database but whose answer is lost."""
        self.lost = asyncio.Event()
        """Set when the answer to a commit has been lost."""
        self.refuse_after_loss = False
        self.connect_delay = 0.0
        """Seconds until the first bytes of a new connection reach the database."""

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        port = self._server.sockets[0].getsockname()[1]
        self.url = self._upstream_url.set(host="127.0.0.1", port=port).render_as_string(hide_password=False)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.close()
        self.refuse()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def refuse(self) -> None:
        """Break every connection and refuse new ones, like a crashed server."""
        self._is_refusing = True
        _abort_connections(self._writers)

    def hang(self) -> None:
        """Stop forwarding, like a server that hangs."""
        self._forwarding.clear()

    def recover(self) -> None:
        """Forward everything again."""
        self._is_refusing = False
        self._forwarding.set()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._is_refusing:
            writer.transport.abort()
            self.refused.set()
            return
        host, port = str(self._upstream_url.host), int(self._upstream_url.port or 5432)
        upstream_reader, upstream_writer = await asyncio.open_connection(host, port)
        pair = {writer, upstream_writer}
        self._writers |= pair
        responding = asyncio.Event()
        responding.set()
        for way in (
            self._forward_requests(reader, upstream_writer, responding),
            self._forward_responses(upstream_reader, writer, responding),
        ):
            task = asyncio.create_task(way)
            self._tasks.add(task)
            task.add_done_callback(lambda _: _abort_connections(pair))

    async def _forward_requests(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, responding: asyncio.Event
    ) -> None:
        await asyncio.sleep(self.connect_delay)
        with suppress(OSError):
            while data := await reader.read(65536):
                await self._forwarding.wait()
                if COMMIT in data and self.lose_commits:
                    self.lose_commits -= 1
                    responding.clear()
                writer.write(data)

    async def _forward_responses(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, responding: asyncio.Event
    ) -> None:
        with suppress(OSError):
            while data := await reader.read(65536):
                await self._forwarding.wait()
                if not responding.is_set():
                    # This is the answer to the commit.
                    self.lost.set()
                    if self.refuse_after_loss:
                        self.refuse()
                    return
                writer.write(data)


def _abort_connections(writers: set[asyncio.StreamWriter]) -> None:
    for writer in writers:
        writer.transport.abort()
