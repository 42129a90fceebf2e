"""Access to the system's clocks and random sources. A lint rule keeps all other modules from reading them
directly.

Components get monotonic time from their event loop, and receive the wall clock and the random source as
arguments. A simulation with its own event loop can therefore run the same code, and the same seed reproduces
the same run. Outside a simulation, components use the functions in this module.
"""

import random
import secrets
import time
from collections.abc import Callable
from datetime import UTC, datetime

WallClock = Callable[[], float]
"""A function that returns the Unix time in seconds."""

wall_time = time.time
"""Returns the system's Unix time in seconds."""

precise_time = time.perf_counter
"""Returns seconds since an arbitrary origin, precisely enough for durations below a millisecond. It is an
alias rather than a wrapper function, because the proxy server calls it twice per request.
"""

cpu_time = time.thread_time
"""Returns the CPU time of the current thread in seconds."""


def to_datetime(seconds: float) -> datetime:
    """Convert a Unix time to a datetime in UTC."""
    return datetime.fromtimestamp(seconds, UTC)


def new_rng() -> random.Random:
    """Return a new random number generator with a random seed. It is not suitable for secrets."""
    return random.Random()


def new_token(size: int = 32) -> str:
    """Return `size` secure random bytes as hexadecimal text, for use as a secret or a unique name."""
    return secrets.token_hex(size)
