"""Spreads the first requests of thousands of connections over many event loop iterations.

The acceptor limits the new connections of an iteration. But a client may open all its connections first, and
then send on all of them together. Starting those requests in one iteration takes seconds, and so do the
iterations that follow. An admin request or a heartbeat needs about a dozen iterations.
"""

from collections import OrderedDict
from typing import Final

from loadbalancer.proxy.transport.acceptor import MAX_ACCEPTS_PER_ITERATION
from loadbalancer.proxy.transport.batching import BatchReceiver, IoBatch
from loadbalancer.telemetry.counters import HELD_IN_BURST, Counters
from loadbalancer.util.clock_and_random import precise_time

BURST_REQUESTS: Final = MAX_ACCEPTS_PER_ITERATION
"""More first requests than these in one iteration are a burst. The acceptor alone never causes one."""

MIN_STARTS_PER_ITERATION: Final = 32


class _HeldPacket:
    __slots__ = ("counters", "data", "read_at")

    def __init__(self, data: bytes, counters: Counters | None) -> None:
        self.data = data
        self.counters = counters
        self.read_at: float = precise_time()


class BurstQueue:
    """Holds the first packet of connections during a burst, and has `batch` process them in order.

    A connection must call `release` before it handles further data, EOF or a timeout, or starts draining.
    """

    def __init__(self, batch: IoBatch) -> None:
        self._batch = batch
        self._poller = batch.poller
        self._packets: OrderedDict[BatchReceiver, _HeldPacket] = OrderedDict()
        self._is_scheduled = False
        self._arrivals = 0
        """The number of first requests in this iteration."""
        self._earlier_events = 0
        """The poller's `total_events` before this iteration."""
        self.held_seconds = 0.0
        """How long the packet that is being processed was held, or 0 if it does not come from this queue."""

    def count_arrival(self) -> bool:
        """Count the first request of a connection, and return whether it is part of a burst."""
        poller = self._poller
        if not self._is_scheduled:
            if poller.latest_events <= BURST_REQUESTS:
                return False
            self._schedule(poller.total_events - poller.latest_events)

        self._arrivals += 1
        return self._arrivals > BURST_REQUESTS or bool(self._packets)

    def hold(self, receiver: BatchReceiver, data: bytes, counters: Counters | None = None) -> None:
        """Queue a packet for which `count_arrival` has returned True, and count it for its service."""
        self._packets[receiver] = _HeldPacket(data, counters)
        if counters is not None:
            counters.open_connections[HELD_IN_BURST] += 1

    def release(self, receiver: BatchReceiver) -> bool:
        """Process a connection's packet ahead of its turn, and return whether it had one."""
        if not self._is_scheduled or receiver not in self._packets:
            return False

        packet = self._take(receiver)
        self.held_seconds = precise_time() - packet.read_at
        self._batch.receive(receiver, packet.data, False)
        self.held_seconds = 0.0
        return True

    def discard(self, receiver: BatchReceiver) -> None:
        if self._is_scheduled and receiver in self._packets:
            self._take(receiver)

    def _take(self, receiver: BatchReceiver) -> _HeldPacket:
        packet = self._packets.pop(receiver)
        if packet.counters is not None:
            packet.counters.open_connections[HELD_IN_BURST] -= 1
        return packet

    def _schedule(self, earlier_events: int) -> None:
        self._is_scheduled = True
        self._earlier_events = earlier_events
        self._poller.loop.call_soon(self._start_next)

    def _start_next(self) -> None:
        # The share grows with the other traffic, so that active connections cannot starve the new ones.
        other_events = self._poller.total_events - self._earlier_events - self._arrivals
        self._arrivals = 0

        for _ in range(max(MIN_STARTS_PER_ITERATION, other_events // 2)):
            if not self._packets:
                self._is_scheduled = False
                return
            self.release(next(iter(self._packets)))

        self._schedule(self._poller.total_events)
