"""Requests the static files of each page that has been served, as a browser does."""

import asyncio
import random
from contextlib import suppress

EXTENSIONS = ("css", "js", "png", "woff2")
"""A page has one file of each kind."""

FILES_PER_EXTENSION = 25

MAX_DELAY_SECONDS = 0.5
"""Each file follows its page after a random delay of up to this long.

A fixed sequence would fall into step with round robin, and give a stuck replica more than its share of pages.
"""


class StaticFileClient:
    """Sends requests to a port on 127.0.0.1 over keep-alive connections, and ignores their results."""

    def __init__(self, port: int, seed: int, timeout: float, tasks: asyncio.TaskGroup) -> None:
        self._port = port
        self._seed = seed
        self._timeout = timeout
        self._tasks = tasks
        self._idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    def request_files(self, page_number: int) -> None:
        # A page has the same files with every load balancer, whichever other pages have failed.
        rng = random.Random(f"{self._seed}/{page_number}")
        for extension in EXTENSIONS:
            path = f"/static/{rng.randrange(FILES_PER_EXTENSION)}.{extension}"
            self._tasks.create_task(self._get_later(path, rng.uniform(0, MAX_DELAY_SECONDS)))

    def close(self) -> None:
        for _, writer in self._idle:
            writer.close()

    async def _get_later(self, path: str, delay: float) -> None:
        await asyncio.sleep(delay)
        with suppress(OSError, EOFError):
            async with asyncio.timeout(self._timeout):
                await self._get(path)

    async def _get(self, path: str) -> None:
        connection = (
            self._idle.pop() if self._idle else await asyncio.open_connection("127.0.0.1", self._port)
        )
        reader, writer = connection

        head = b""
        try:
            writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
        finally:
            # The files are empty, so only an error leaves a body unread.
            if head.startswith(b"HTTP/1.1 200"):
                self._idle.append(connection)
            else:
                writer.close()
