"""Recognizes a backup by its contents, because it holds every secret of a server and may have any name."""

import importlib
import re
import sys
import tarfile
from typing import IO

from loadbalancer.artifacts.backup.tool_protocol import DATA_DIRECTORY

_ZSTD = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"

# These are imported on first use, because Python can be built without some of them.
_DECOMPRESSOR_MODULES = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bz2",
    b"\xfd7zXZ": "lzma",
    b"\x28\xb5\x2f\xfd": _ZSTD,
    b"\x50\x2a\x4d\x18": _ZSTD,  # `pzstd` begins with a skippable frame.
}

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
    module = next((name for magic, name in _DECOMPRESSOR_MODULES.items() if start.startswith(magic)), "")
    if not (module or start.startswith(b"ustar", _TAR_MAGIC_OFFSET)):
        return bool(_MANIFEST_START.match(start))

    result = _has_backup_members(file, module)
    file.seek(0)
    return result


def _has_backup_members(file: IO[bytes], decompressor_module: str) -> bool:
    # A backup without code begins with its data, whose names a data set may have too. The manifest decides.
    has_data = False
    try:
        stream = importlib.import_module(decompressor_module).open(file) if decompressor_module else file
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
    except Exception:  # Each decompressor has its own error for a damaged file.
        return has_data
