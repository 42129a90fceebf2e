"""Skips `time.sleep` in a simulation.

Virtual time stands still during that call, so it cannot change a run. It would only make the user wait.
"""

import asyncio
import time

from analysis.simulation.loop import VirtualTimeLoop

_real_sleep = time.sleep


def install_sleep_guard() -> None:
    """Replace `time.sleep`. Outside a simulated world, it still calls the original."""
    time.sleep = _sleep  # type: ignore[assignment]


def _sleep(seconds: float, /) -> None:
    loop = asyncio._get_running_loop()
    if isinstance(loop, VirtualTimeLoop) and loop.on_blocking_sleep is not None:
        loop.on_blocking_sleep()
    else:
        _real_sleep(seconds)
