"""Drops the layers that the client of `backup` already has from the output of `docker save`.

The versions of a service mostly share their base layers, which would otherwise cross the network once for
each version. Engines before 25 do not name layers by their digests, so their archives pass unchanged.
"""

import tarfile
from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing


class LayerFilter:
    """Passes a tar archive on, without the blobs that have the given digests."""

    def __init__(self, digests: Collection[str]) -> None:
        self._paths = {f"blobs/{digest.replace(':', '/')}" for digest in digests}
        self._header = b""
        self._remaining = 0
        """The bytes of the present member that are still to come, with its padding."""
        self._is_dropping = False
        self._is_finished = False

    def feed(self, block: bytes) -> bytes:
        """Take the next bytes of the archive, and return those to pass on."""
        kept = []
        rest = memoryview(block)
        while rest and not self._is_finished:
            if self._remaining:
                contents, rest = rest[: self._remaining], rest[self._remaining :]
                self._remaining -= len(contents)
                if not self._is_dropping:
                    kept.append(bytes(contents))
                continue

            count = tarfile.BLOCKSIZE - len(self._header)
            self._header += rest[:count]
            rest = rest[count:]
            if len(self._header) == tarfile.BLOCKSIZE:
                kept.append(self._begin_member())
        return b"".join([*kept, rest])

    def _begin_member(self) -> bytes:
        header, self._header = self._header, b""
        try:
            member = tarfile.TarInfo.frombuf(header, "utf-8", "replace")
        except tarfile.HeaderError:  # The archive ends with empty blocks.
            self._is_finished = True
            return header

        # An extended header changes the name or the size of the next member, as for a layer of over 8 GB.
        # Passing all the rest on is always right.
        if not (member.isreg() or member.isdir() or member.issym()):
            self._is_finished = True
            return header

        self._remaining = member.size + -member.size % tarfile.BLOCKSIZE
        self._is_dropping = member.name in self._paths
        return b"" if self._is_dropping else header


async def drop_layers(blocks: AsyncGenerator[bytes], digests: Collection[str]) -> AsyncGenerator[bytes]:
    layer_filter = LayerFilter(digests)
    async with aclosing(blocks):
        async for block in blocks:
            if kept := layer_filter.feed(block):
                yield kept
