"""Watchdog that interrupts a run when node code does not return.

A background thread polls the CPU time and raises an asynchronous exception in the simulation's thread. The
browser has no threads, so the web page stops such runs itself.
"""

import ctypes
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

STALL_TIMEOUT_SECONDS = 10.0
"""CPU time limit for a single event. Events normally take microseconds."""
STALL_CHECKS = 10
"""Number of consecutive checks without progress that abort a run. They span `STALL_TIMEOUT_SECONDS`."""
POLL_INTERVAL_SECONDS = 0.02


class CpuTimeoutError(KeyboardInterrupt):
    """Node code exceeded its CPU time limit.

    This derives from `KeyboardInterrupt` because asyncio confines most other exceptions to their task.
    """


def describe_timeout(error: CpuTimeoutError, path: str) -> str:
    """Format a timeout message with the line at which the algorithm was interrupted."""
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
    location = f"{path}, line {lines[-1]}" if lines else path
    return f"{location}: the algorithm does not return. Is there an infinite loop?"


def limit_cpu_time(seconds: float) -> AbstractContextManager[None]:
    """Raise `CpuTimeoutError` in a `with` block that exceeds `seconds` of CPU time, which may be infinite."""
    return _watch_cpu_time(seconds, lambda: True)


def detect_stall(progress: Callable[[], object]) -> AbstractContextManager[None]:
    """Interrupt a `with` block that stops making progress. It may be nested in `limit_cpu_time`.

    Args:
        progress: Returns a value that changes while the block makes progress.

    Raises:
        CpuTimeoutError: The value did not change for `STALL_TIMEOUT_SECONDS` of CPU time.
    """
    last, stalled_checks = progress(), 0

    def is_stalled() -> bool:
        nonlocal last, stalled_checks
        before, last = last, progress()
        stalled_checks = stalled_checks + 1 if before == last else 0
        return stalled_checks == STALL_CHECKS

    return _watch_cpu_time(STALL_TIMEOUT_SECONDS / STALL_CHECKS, is_stalled)


@contextmanager
def _watch_cpu_time(seconds: float, is_expired: Callable[[], bool]) -> Iterator[None]:
    """Call `is_expired` after every `seconds` of CPU time, and interrupt the block if it returns True."""
    if seconds == math.inf or sys.platform == "emscripten":
        yield
        return
    watch = _CpuDeadline(threading.get_ident(), seconds, is_expired, time.process_time() + seconds)
    try:
        try:
            _watchdog.add(watch)
            yield
        finally:
            _watchdog.discard(watch)
    finally:
        # The exception may arrive during the cleanup above. It is not withdrawn, because Python 3.11 would
        # then leave a flag set that makes a run under a debugger or profiler hang.
        _watchdog.discard(watch)


@dataclass(eq=False)
class _CpuDeadline:
    thread_id: int
    seconds: float
    is_expired: Callable[[], bool]
    next_check_at: float


class _WatchdogThread:
    """The background thread that enforces CPU time limits. It runs only while a limit is active."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._watches: set[_CpuDeadline] = set()
        self._thread: threading.Thread | None = None

    def add(self, watch: _CpuDeadline) -> None:
        with self._lock:
            self._watches.add(watch)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._poll, name="limits of runs", daemon=True)
                self._thread.start()

    def discard(self, watch: _CpuDeadline) -> None:
        with self._lock:
            self._watches.discard(watch)

    def _poll(self) -> None:
        while True:
            time.sleep(POLL_INTERVAL_SECONDS)
            with self._lock:
                if not self._watches:
                    self._thread = None
                    return
                for watch in (
                    candidate for candidate in self._watches if time.process_time() >= candidate.next_check_at
                ):
                    if watch.is_expired():
                        thread_id, error = ctypes.c_ulong(watch.thread_id), ctypes.py_object(CpuTimeoutError)
                        ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, error)
                    # Count from now, so that the block gets its full time even if this thread is late.
                    watch.next_check_at = time.process_time() + watch.seconds


_watchdog = _WatchdogThread()
