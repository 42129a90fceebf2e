"""A fault-injecting proxy for the Docker Engine's socket.

It can make the engine unreachable, abort or silence its event stream, and emulate a newer API version.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from pathlib import Path

SOCKET = Path(os.environ.get("DOCKER_HOST", "").removeprefix("unix://") or "/var/run/docker.sock")
"""Path of the real Docker Engine's Unix socket."""

OLD_API_VERSIONS, NEW_API_VERSIONS = (b"1.41", b"1.12"), (b"1.61", b"1.52")
"""The (maximum, minimum) API versions of the real Docker Engine, and of the newer one that is emulated."""


class FaultyEngineProxy:
    """A proxy on the Unix socket `path` that forwards to the Docker Engine while `open` is true."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.open = True
        """Whether new connections reach the engine."""
        self.silent = False
        """Whether event streams drop all data while staying open."""
        self.newer = False
        """Whether to emulate an engine that no longer supports the older API versions."""
        self.refused = 0
        """The number of requests that used an API version that the emulated engine does not support."""
        self._streams: set[asyncio.StreamWriter] = set()
        """The client side of each event stream."""
        self._server: asyncio.Server | None = None
        self._writers: set[asyncio.StreamWriter] = set()

    async def __aenter__(self) -> "FaultyEngineProxy":
        self._server = await asyncio.start_unix_server(self._accept, self.path)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self.cut()
        self._server.close()

    def cut(self) -> None:
        """Abort every connection, and refuse new ones until `open` is set again."""
        self.open = False
        for end in self._writers:
            end.transport.abort()

    def cut_events(self) -> int:
        """Abort the connections that stream Docker events, and return how many there were."""
        for end in self._streams:
            end.transport.abort()
        return len(self._streams)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self.open:
            writer.close()
            return
        try:
            engine_reader, engine_writer = await asyncio.open_unix_connection(SOCKET)
        except OSError:  # The real engine is down.
            writer.close()
            return
        self._writers |= {writer, engine_writer}

        def filter_request(data: bytes) -> bytes:
            if b"/events?" in data.partition(b"\r\n")[0]:
                self._streams.add(writer)
            if not self.newer:
                return data
            if b" /v%b/" % OLD_API_VERSIONS[0] in data:
                self.refused += 1
                return b""
            return data.replace(b" /v%b/" % NEW_API_VERSIONS[1], b" /v%b/" % OLD_API_VERSIONS[0], 1)

        def filter_response(data: bytes) -> bytes:
            if self.silent and writer in self._streams:
                return b""
            if self.newer:
                data = data.replace(
                    b'"ApiVersion":"%b"' % OLD_API_VERSIONS[0], b'"ApiVersion":"%b"' % NEW_API_VERSIONS[0]
                )
                data = data.replace(
                    b'"MinAPIVersion":"%b"' % OLD_API_VERSIONS[1],
                    b'"MinAPIVersion":"%b"' % NEW_API_VERSIONS[1],
                )
            return data

        await asyncio.gather(
            self._pump(reader, engine_writer, filter_request),
            self._pump(engine_reader, writer, filter_response),
        )
        self._writers -= {writer, engine_writer}
        self._streams.discard(writer)

    @staticmethod
    async def _pump(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter, change: Callable[[bytes], bytes]
    ) -> None:
        """Copy bytes from `reader` to `writer` through `change` until either side closes."""
        with contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                writer.write(change(data))
                await writer.drain()
        writer.close()
