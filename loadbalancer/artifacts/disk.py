"""Runs file I/O off the event loop and translates its errors into readable messages."""

import asyncio
import errno
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, TypeVar

from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.util import private_files

READ_BLOCK_BYTES = 256 * 1024

MIN_FREE_BYTES = 64_000_000
"""Disk space to leave free, because the running service uses the same disk."""

LOW_SPACE_BYTES = 200_000_000
"""With less free disk space, `status` warns."""

MAX_FSYNC_FILES = 1000
"""Up to this many files are fsynced one by one. For more, a system-wide sync is faster."""

T = TypeVar("T")


class DiskFullError(BackendError):
    """The disk does not have enough free space for an upload."""

    code = ErrorCode.DISK_FULL
    status = 507


async def run_disk_io(folder: Path, function: Callable[[], T]) -> T:
    """Run blocking file I/O in a thread and return its result.

    If the caller is cancelled, this still waits for `function` to finish, so that the caller's locks stay
    held until then.

    Args:
        folder: The folder to name in error messages.

    Raises:
        BackendError: The function raised `OSError`.
    """
    future = asyncio.get_running_loop().run_in_executor(None, function)
    try:
        return await asyncio.shield(future)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFullError(f"the disk of {folder} is full; free up space and deploy again") from None
        reason = private_files.explain_file_error(folder / "file", error)
        if error.errno == errno.EROFS:
            reason += "; a container needs a volume there"
        raise BackendError(
            f"cannot store files in {folder}: {reason}", code=ErrorCode.STORAGE_ERROR
        ) from None
    finally:
        await asyncio.wait({future})


def read_free_space(folder: Path) -> int | None:
    """Return the free bytes on the disk of a folder, which need not exist yet. Return None if that fails."""
    try:
        existing = next(path for path in (folder, *folder.parents) if path.exists())
        return shutil.disk_usage(existing).free
    except OSError:
        return None


def check_free_space(folder: Path, size: int) -> None:
    """Raise `DiskFullError` if writing `size` bytes would leave less than `MIN_FREE_BYTES` on the folder's
    disk.
    """
    if (shortfall := size + MIN_FREE_BYTES - shutil.disk_usage(folder).free) > 0:
        raise DiskFullError(
            f"the disk of {folder} is too full; free up {shortfall // 10**6 + 1} MB and deploy again"
        )


def flush_files(paths: Sequence[str]) -> None:
    """Flush files to disk, so that a power failure cannot leave a version with empty files."""
    if len(paths) > MAX_FSYNC_FILES:
        os.sync()
        return
    for path in paths:
        with open(path, "rb") as file:
            os.fsync(file)


def read_blocks(file: IO[bytes], size: int) -> Iterator[bytes]:
    """Yield the next `size` bytes of a file in blocks, or fewer at end of file."""
    while block := file.read(min(READ_BLOCK_BYTES, size)):
        size -= len(block)
        yield block
