"""Functions of the C library that Python lacks, or offers only in some builds.

Whether `os` has a function depends on the system on which Python was built. The builds of conda-forge and uv
are made for old systems, and lack functions that the running kernel has.
"""

import ctypes
import errno
import os
import sys
from contextlib import suppress
from functools import cache

TRIM_THRESHOLD_BYTES, MMAP_THRESHOLD_BYTES = 64 << 20, 4 << 20
"""glibc returns free memory to the kernel only above the first size, and maps a block separately only above
the second. With its defaults, each large response faults in fresh pages, which is a quarter of its cost.
"""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # mallopt(3)
_AT_FDCWD = -100
_MFD_CLOEXEC = 1
_RENAME_EXCHANGE = 2
_RWF_NOWAIT = 8
_SYS_PIDFD_OPEN = 434  # The number is the same on x86, ARM, POWER, s390 and RISC-V.


def tune_malloc() -> None:
    """Set glibc's thresholds for this process, unless the environment tunes malloc. With another C library,
    nothing changes.
    """
    if "glibc.malloc." in os.environ.get("GLIBC_TUNABLES", "") or (
        os.environ.keys() & {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"}
    ):
        return
    with suppress(OSError):
        call_libc("mallopt", _M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
        call_libc("mallopt", _M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)


def trim_malloc() -> None:
    """Return the memory that glibc keeps free to the kernel. With another C library, nothing changes."""
    with suppress(OSError):
        call_libc("malloc_trim", ctypes.c_size_t(0))


def create_memory_file(name: str) -> int:
    """Open a new file that exists only in memory (memfd_create(2)). May raise `OSError`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    return call_libc("memfd_create", name.encode(), _MFD_CLOEXEC)


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits (pidfd_open(2)). May raise `OSError`."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call_libc("syscall", *map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))


def read_without_waiting(descriptor: int, size: int) -> bytes:
    """Read up to `size` bytes at the start of a file from the page cache (preadv2(2)).

    Raises:
        BlockingIOError: The read would have to wait for the disk.
        OSError: The read has failed, or the system or the file system does not support it.
    """
    buffer = ctypes.create_string_buffer(size)
    iovec = (ctypes.c_size_t * 2)(ctypes.addressof(buffer), size)
    count = call_libc("preadv2", descriptor, iovec, 1, ctypes.c_long(0), _RWF_NOWAIT)
    return buffer.raw[:count]


def exchange_paths(first: str, second: str) -> None:
    """Swap two files or directories atomically (renameat2(2)). May raise `OSError`."""
    call_libc("renameat2", _AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE)


@cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def call_libc(name: str, *arguments: object) -> int:
    """Call a function of Linux's C library that returns -1 and sets `errno` when it fails."""
    function = getattr(_load_libc(), name, None) if sys.platform == "linux" else None
    result, error = (-1, errno.ENOSYS) if function is None else (function(*arguments), ctypes.get_errno())
    if result == -1:
        raise OSError(error, os.strerror(error))
    return int(result)
