"""Keeps copies of changing files on the server's disk, and tells which files need one.

This module is part of the data tool, so it uses only the standard library. All functions may raise `OSError`.
"""

import errno
import fcntl
import math
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import IO

SPOOL_BLOCK_BYTES = 256 * 1024

RECENT_SECONDS = 3600
"""The kernel writes a changed page to the disk well within this time. See `is_settled`."""

_TICK_NS = 50_000_000
"""A bound for the resolution of a file's times, if they have fractions of a second."""

_COARSE_TICK_NS = 2_000_000_000


def identify(status: os.stat_result) -> int:
    """Return a number that changes when a settled file is written to, or is replaced."""
    return hash((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))


def is_recent(status: os.stat_result) -> bool:
    return time.time() - status.st_ctime < RECENT_SECONDS


def is_settled(file: IO[bytes], status: os.stat_result) -> bool:
    """Return whether the next write to a file is sure to change its `status`. Call this before reading it.

    A second write within one tick of the clock leaves the times as they are. So does a write through `mmap`
    to a page that has not reached the disk since its last one. That needs a recent change, and a program
    that still has the file open.
    """
    tick = _TICK_NS if status.st_ctime_ns % 10**9 else _COARSE_TICK_NS
    if time.time_ns() - status.st_ctime_ns < tick:
        return False
    return not is_recent(status) or has_no_writer(file, status.st_uid)


def has_no_writer(file: IO[bytes], owner: int) -> bool:
    """Return whether it is certain that no process has a file open or mapped for writing.

    Linux grants a read lease only then. It is given back at once.
    """
    if not hasattr(fcntl, "F_SETLEASE"):
        return False

    # Root in a container may take a lease only on its own files.
    must_switch_user = os.geteuid() == 0 and owner != 0
    try:
        if must_switch_user:
            os.seteuid(owner)

        # A program that opens the file meanwhile causes a signal, and this one is ignored by default.
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return False
    finally:
        if must_switch_user:
            os.seteuid(0)
    return True


def check_space(directory: str, size: int) -> None:
    shortfall = size - shutil.disk_usage(directory).free
    if shortfall > 0:
        raise OSError(errno.ENOSPC, f"the disk lacks at least {shortfall // 10**6 + 1} MB", directory)


@dataclass(slots=True)
class SpooledFile:
    """The copy of a file. Each of its blocks is in the spool at the corresponding one of `offsets`."""

    size: int = 0
    offsets: list[int] = field(default_factory=list)


class Spool:
    """A temporary file that holds the copies of many files. It has no name, so it cannot outlast a killed
    process.

    Args:
        reserve: The bytes that a large spool leaves free, because the databases write to the same disk.
        on_progress: It is called for each block, and must not wait.
    """

    def __init__(self, directory: str, reserve: int, on_progress: Callable[[], None]) -> None:
        self._directory = directory
        self._reserve = reserve
        self._on_progress = on_progress
        self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
        self._size = 0

    def close(self) -> None:
        self._file.close()

    def check_space(self, size: int) -> None:
        """Check that the disk has space for `size` more bytes. A little data needs only a little reserve."""
        check_space(self._directory, size + min(self._reserve, self._size + size))

    def has_ample_space(self, size: int) -> bool:
        """Return whether a copy that is merely useful leaves space for those that are needed."""
        return 4 * (self._size + size) + self._reserve <= shutil.disk_usage(self._directory).free

    def update(self, copy: SpooledFile, file: IO[bytes], size: int) -> bool:
        """Make a copy equal to the first `size` bytes of a file, and return whether it has differed.

        Only the blocks that differ are written, because reading is much faster than writing.
        """
        if size > copy.size:
            self.check_space(size - copy.size)

        has_differed = False
        position = 0
        while position < size:
            self._on_progress()
            wanted = min(SPOOL_BLOCK_BYTES, size - position)
            block = os.pread(file.fileno(), wanted, position)
            if block:
                has_differed |= self._store_block(copy, position // SPOOL_BLOCK_BYTES, block)

            position += len(block)
            if len(block) < wanted:  # The file has just shrunk.
                break

        has_differed = has_differed or position != copy.size
        del copy.offsets[math.ceil(position / SPOOL_BLOCK_BYTES) :]
        copy.size = position
        return has_differed

    def read(self, copy: SpooledFile) -> Iterator[bytes]:
        for index in range(len(copy.offsets)):
            yield self._read_block(copy, index)

    def _store_block(self, copy: SpooledFile, index: int, block: bytes) -> bool:
        """Store a block unless the copy has it already, and return whether that was necessary."""
        previous = self._read_block(copy, index) if index < len(copy.offsets) else b""
        if block == previous:
            return False

        # A block that is new or has grown goes to the end. Gaps for growth would fragment the spool.
        if len(block) > len(previous):
            copy.offsets[index : index + 1] = [self._size]
            self._size += len(block)
        self._write_block(block, copy.offsets[index])
        return True

    def _read_block(self, copy: SpooledFile, index: int) -> bytes:
        size = min(SPOOL_BLOCK_BYTES, copy.size - index * SPOOL_BLOCK_BYTES)
        return os.pread(self._file.fileno(), size, copy.offsets[index])

    def _write_block(self, block: bytes, offset: int) -> None:
        written = 0
        try:
            while written < len(block):
                written += os.pwrite(self._file.fileno(), block[written:], offset + written)
        except OSError as error:
            raise OSError(error.errno, error.strerror, self._directory) from None
