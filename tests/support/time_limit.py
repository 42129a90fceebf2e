"""Hooks that let pytest-timeout end every test that hangs. `tests/conftest.py` registers them.

The plugin raises an exception from a signal handler, once. That is not enough in three cases:

- An event loop logs the exceptions of its callbacks and runs on, so an asynchronous test keeps waiting.
- The code that cleans up after the exception can hang too.
- The plugin stops its timer when a test fails, so the fixtures' teardown has no limit.
"""

import asyncio
import signal
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import pytest


class AsyncTestTimeout(SystemExit):
    """Ends an event loop, which lets only `SystemExit` and `KeyboardInterrupt` pass.

    pytest reports a `SystemExit` as a failure of the test, and continues with the next one.
    """


@contextmanager
def pause_time_limit() -> Iterator[None]:
    """Stop the timer while pytest formats a failure, because a timeout there would end the whole run."""
    remaining, limit = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, remaining or limit, limit)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(settings: Any) -> Generator[None, object, object]:
    result = yield
    fail_test = signal.getsignal(signal.SIGALRM)
    if not callable(fail_test):  # The plugin uses a thread instead, which ends the whole process.
        return result

    def handle_timeout(number: int, frame: FrameType | None) -> None:
        try:
            fail_test(number, frame)
        except pytest.fail.Exception as failure:
            loop = asyncio._get_running_loop()
            if loop is None:
                raise

            # The exception's traceback ends in the loop, so it does not show where the test waits.
            for task in asyncio.all_tasks(loop):
                task.print_stack(file=sys.stderr)
            raise AsyncTestTimeout(failure.msg) from None

    signal.signal(signal.SIGALRM, handle_timeout)
    signal.setitimer(signal.ITIMER_REAL, settings.timeout, settings.timeout)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact() -> Generator[None, object, object]:
    handler = signal.getsignal(signal.SIGALRM)
    _, limit = signal.getitimer(signal.ITIMER_REAL)
    result = yield

    if limit:
        signal.signal(signal.SIGALRM, handler)
        signal.setitimer(signal.ITIMER_REAL, limit, limit)
    return result
