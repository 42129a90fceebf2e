"""Keeps large static files open, and tells whether reading a part of one would have to wait for the disk."""

import asyncio
import ctypes
import mmap
import os
import sys
from array import array
from functools import partial
from typing import Final

from loadbalancer.net.fd_limit import FdBudget, peek_next_fd
from loadbalancer.proxy.static.site_loader import disk_threads
from loadbalancer.util.libc import read_without_waiting

MAX_OPEN_FILES: Final = 64

OPEN_SECONDS: Final = 10.0
"""How long a file stays open. A pruned file takes up disk space until it is closed."""

_MAP_FAILED: Final = ctypes.c_void_p(-1).value

_libc: Final = ctypes.CDLL(None)
_libc.mmap.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
)
_libc.mmap.restype = ctypes.c_void_p
_libc.munmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
_libc.mincore.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)


class MappedFile:
    """A file that is open for reading. Opening and closing it may wait for the disk.

    The file is mapped only because mincore(2) needs an address. The mapping is never read, so it uses no
    memory.
    """

    def __init__(self, path: str) -> None:
        self.descriptor = os.open(path, os.O_RDONLY)
        self._address = self._size = 0
        try:
            status = os.fstat(self.descriptor)
            # For a file of another user, `mincore` reports every page as cached.
            if sys.platform != "linux" or status.st_uid != os.geteuid():
                return
            # Network file systems reject such a read. They may ask their server even about cached pages.
            read_without_waiting(self.descriptor, 1)
        except BlockingIOError:
            pass
        except OSError:
            return
        address = _libc.mmap(None, status.st_size, mmap.PROT_READ, mmap.MAP_SHARED, self.descriptor, 0)
        if address != _MAP_FAILED:
            self._address, self._size = address, status.st_size

    def is_cached(self, offset: int, size: int) -> bool:
        """Return whether a range of the file is known to be in the page cache. This call never waits."""
        if offset + size > self._size:
            return False
        start = offset - offset % mmap.PAGESIZE
        length = offset + size - start

        # The kernel writes one byte for each page. A ctypes buffer would create a class for each new length.
        pages = array("B", bytes(-(-length // mmap.PAGESIZE)))
        if _libc.mincore(self._address + start, length, pages.buffer_info()[0]) != 0:
            return False
        return 0 not in pages.tobytes()

    def close(self) -> None:
        if self._size:
            _libc.munmap(self._address, self._size)
            self._size = 0
        os.close(self.descriptor)


class OpenFiles:
    """The files that the event loop may read itself. Threads open and close them.

    A file may be closed in any later event loop iteration, so callers must not keep it. A stored file is
    named after its contents, so an entry never becomes stale.
    """

    def __init__(self) -> None:
        self._files: dict[str, MappedFile | None] = {}
        """The value is None while a file is being opened, and if that has failed."""

    def get(self, path: str) -> MappedFile | None:
        """Return a file if it is open. Otherwise return None, and start to open it if there is room."""
        if path not in self._files and self._has_room():
            self._files[path] = None
            opening = asyncio.get_running_loop().run_in_executor(disk_threads, MappedFile, path)
            opening.add_done_callback(partial(self._on_opened, path))
        return self._files.get(path)

    def _has_room(self) -> bool:
        # The files that threads are still opening have no descriptor yet, so all files are counted again.
        count = len(self._files)
        return count < MAX_OPEN_FILES and FdBudget.from_rlimit().allows_optional(peek_next_fd() + count)

    def _on_opened(self, path: str, opening: "asyncio.Future[MappedFile]") -> None:
        if opening.exception() is None:  # Otherwise, the download's own read reports the error.
            self._files[path] = opening.result()
        opening.get_loop().call_later(OPEN_SECONDS, self._close, path)

    def _close(self, path: str) -> None:
        if (file := self._files.pop(path)) is not None:
            disk_threads.submit(file.close)
