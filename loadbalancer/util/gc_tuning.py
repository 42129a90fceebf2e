"""Schedules garbage collection to keep its pauses short, because every request waits during a collection.

Python's default thresholds work badly with hundreds of replicas. Heartbeats free as many objects as they
allocate, so young objects accumulate without triggering a collection. When a collection finally runs, it
takes 20 ms. By default, a full collection also runs whenever the old generation has grown by a quarter. It
takes 50 ms or more and finds almost nothing.

This module therefore collects young objects on a timer. It runs a full collection only when the heap has
doubled, or sooner if the last full collection found a lot of garbage.

The collector stays enabled, because disabling it does not make the proxy faster.
"""

import asyncio
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

COLLECT_INTERVAL_SECONDS = 0.1
"""Interval between collections of the young generations."""

COLLECTIONS_PER_COUNT = 10
"""The heap size is checked once per this many collections of the young generations."""

FULL_GC_GROWTH = 2
"""A full collection runs when the heap has grown by this factor since the last full collection."""

HIGH_YIELD_OBJECTS, HIGH_YIELD_GROWTH = 10_000, 1.15
"""If the last full collection found `HIGH_YIELD_OBJECTS` or more garbage objects, the next one runs as soon
as the heap has grown by the smaller factor `HIGH_YIELD_GROWTH`. This matters for ASGI connections, which
leave their buffers behind as garbage.
"""

YOUNG_GC_THRESHOLD = 5000
"""Number of new objects that triggers a collection before the timer fires."""

_DISABLED_THRESHOLD = 1 << 30


class _GcScheduler:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._min_blocks = sys.getallocatedblocks()
        self._growth: float = FULL_GC_GROWTH
        self.timer = self._loop.call_later(COLLECT_INTERVAL_SECONDS, self._collect, 1)

    def _collect(self, tick: int) -> None:
        self.timer = self._loop.call_later(COLLECT_INTERVAL_SECONDS, self._collect, tick + 1)
        gc.collect(1)
        if tick % COLLECTIONS_PER_COUNT == 0:
            count = sys.getallocatedblocks()
            self._min_blocks = min(self._min_blocks, count)
            if count >= self._growth * self._min_blocks:
                self._growth = HIGH_YIELD_GROWTH if gc.collect() >= HIGH_YIELD_OBJECTS else FULL_GC_GROWTH
                self._min_blocks = sys.getallocatedblocks()


@contextmanager
def schedule_gc() -> Iterator[None]:
    """Apply this module's garbage collection schedule within a `with` block. Objects that already exist, such
    as modules, are excluded from collection (`gc.freeze`).
    """
    gc.freeze()
    if not sys.getallocatedblocks():  # Other allocators do not count blocks.
        yield
        return
    thresholds, scheduler = gc.get_threshold(), _GcScheduler()
    gc.set_threshold(YOUNG_GC_THRESHOLD, 0, _DISABLED_THRESHOLD)
    try:
        yield
    finally:
        scheduler.timer.cancel()
        gc.set_threshold(*thresholds)
