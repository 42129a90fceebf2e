"""Recognizes a backup by its contents, because it holds every secret of a server and may have any name."""

import bz2
import gzip
import lzma
import re
import sys
import tarfile
import zlib
from collections.abc import Callable
from typing import IO, Any

from loadbalancer.artifacts.backup.tool_protocol import DATA_DIRECTORY

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

_DECOMPRESSORS: dict[bytes, Callable[[IO[bytes]], Any]] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
    b"\x28\xb5\x2f\xfd": zstd.open,
    b"\x50\x2a\x4d\x18": zstd.open,  # `pzstd` begins with a skippable frame.
}
_COMPRESSED_STARTS = tuple(_DECOMPRESSORS)
_READ_ERRORS = (tarfile.TarError, OSError, EOFError, ValueError, zlib.error, lzma.LZMAError, zstd.ZstdError)

_TAR_MAGIC_OFFSET = 257

_BLOB_NAME = re.compile(r"blobs/[0-9a-f]{64}")
_DATA_NAME = re.compile(rf"{DATA_DIRECTORY}/\d+(/.*)?", re.DOTALL)
_MANIFEST_START = re.compile(rb'\{\s*"format":\s*\d+,\s*"release":\s*"[^"]+",\s*"created_at":')


def is_backup(file: IO[bytes]) -> bool:
    """Return whether a file is a backup, a compressed or truncated one, or the manifest from inside one.

    The file must be at its start, and is there again afterwards. This blocks, and may raise `OSError`.
    """
    start = file.read(tarfile.BLOCKSIZE)
    file.seek(0)
    if not (start.startswith(_COMPRESSED_STARTS) or start.startswith(b"ustar", _TAR_MAGIC_OFFSET)):
        return bool(_MANIFEST_START.match(start))

    streams = (decompress(file) for magic, decompress in _DECOMPRESSORS.items() if start.startswith(magic))
    result = _has_backup_members(next(streams, file))
    file.seek(0)
    return result


def _has_backup_members(stream: IO[bytes]) -> bool:
    # A backup without code begins with its data, whose names a data set may have too. The manifest decides.
    has_data = False
    try:
        archive = tarfile.TarFile(fileobj=stream)
        for member in archive:
            if _DATA_NAME.fullmatch(member.name):
                has_data = True
            elif _BLOB_NAME.fullmatch(member.name):
                return True
            else:
                contents = archive.extractfile(member) if member.isfile() else None
                return bool(contents and _MANIFEST_START.match(contents.read(tarfile.BLOCKSIZE)))
        return has_data and not stream.read(1)  # A failed backup lacks the blocks that end an archive.
    except _READ_ERRORS:
        return has_data
