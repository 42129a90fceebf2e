"""Waits for the sockets of `tcp_transport`, and for the proxy's listeners.

On Linux, they share an epoll instance, and the event loop watches only that. Watching a socket then takes one
system call, and no object of the event loop. On other systems, the event loop watches each socket itself.
"""

import asyncio
import select
from collections.abc import Callable
from contextvars import Context
from typing import Any, Final

READABLE: Final = 1
WRITABLE: Final = 4
HUNG_UP: Final = 16
"""The values of `EPOLLIN`, `EPOLLOUT` and `EPOLLHUP`."""

TICK_SECONDS: Final = 0.1
"""How often a watcher can check a state for which the kernel has no event, such as an empty send queue."""


class Watcher:
    """The owner of a socket that a `Poller` watches."""

    __slots__ = ()

    def on_events(self, events: int) -> None:
        """Handle a mask of events without raising. Any bit besides `READABLE` and `WRITABLE` is an error or a
        hang-up. The socket may no longer be ready.
        """
        raise NotImplementedError

    def on_tick(self, now: float) -> None:
        """Handle a tick that `Poller.start_ticks` has asked for. `now` is the time of the event loop."""
        raise NotImplementedError


class Poller:
    """Passes the events of sockets to their watchers, once for each socket in an event loop iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop, *, uses_epoll: bool) -> None:
        self.loop = loop
        self.latest_events = 0
        """How many sockets were ready when epoll was last asked."""
        self.total_events = 0
        """The sum of all values of `latest_events` so far."""
        self._uses_epoll = uses_epoll
        self._epoll: Any = None
        """Opened with the first socket, because a simulated event loop cannot watch it."""
        self._watchers: dict[int, Watcher] = {}
        self._is_dispatching = False
        self._deferred: list[Callable[[], None]] = []
        self._ticking: set[Watcher] = set()
        self._is_tick_scheduled = False

    def watch(self, fd: int, watcher: Watcher, events: int) -> None:
        """Set the events that a socket waits for. They must be set to 0 before the socket is closed, because
        epoll would go on watching it for as long as a duplicate of `fd` exists.
        """
        if not self._uses_epoll:
            self._watch_with_loop(fd, watcher, events)
        elif not events:
            if self._watchers.pop(fd, None) is not None:
                self._epoll.unregister(fd)
        elif fd in self._watchers:
            self._epoll.modify(fd, events)
        else:
            if self._epoll is None:
                self._epoll = select.epoll()
                # The context of the first caller would otherwise apply to all connections and their logs.
                Context().run(self.loop.add_reader, self._epoll.fileno(), self._dispatch)
            self._epoll.register(fd, events)
            self._watchers[fd] = watcher

    def defer(self, callback: Callable[[], None]) -> None:
        """Call a function after the events that are being dispatched, or else in the next iteration."""
        if self._is_dispatching:
            self._deferred.append(callback)
        else:
            self.loop.call_soon(callback)

    def start_ticks(self, watcher: Watcher) -> None:
        """Call a watcher's `on_tick` every `TICK_SECONDS`. All watchers share one timer, because most of them
        stop before their first tick.
        """
        self._ticking.add(watcher)
        self._schedule_tick()

    def stop_ticks(self, watcher: Watcher) -> None:
        self._ticking.discard(watcher)

    def report_error(self, error: Exception) -> None:
        """Pass an unexpected exception to the event loop's exception handler."""
        self.loop.call_exception_handler({"message": "a connection's callback failed", "exception": error})

    def _schedule_tick(self) -> None:
        if not self._is_tick_scheduled and self._ticking:
            self._is_tick_scheduled = True
            self.loop.call_later(TICK_SECONDS, self._tick, context=Context())

    def _tick(self) -> None:
        now = self.loop.time()
        for watcher in list(self._ticking):
            try:
                watcher.on_tick(now)
            except Exception as error:
                self.report_error(error)
        self._is_tick_scheduled = False
        self._schedule_tick()

    def _dispatch(self) -> None:
        watchers = self._watchers
        # Timeouts assume that one iteration reads from every socket that has data.
        ready: list[tuple[int, int]] = self._epoll.poll(0, len(watchers) + 1)
        self.latest_events = len(ready)
        self.total_events += len(ready)

        self._is_dispatching = True
        try:
            for fd, events in ready:
                watcher = watchers.get(fd)
                if watcher is not None:
                    watcher.on_events(events)
            for callback in self._deferred:  # The list may grow meanwhile.
                try:
                    callback()
                except Exception as error:
                    self.report_error(error)
        finally:
            self._is_dispatching = False
            self._deferred.clear()

    def _watch_with_loop(self, fd: int, watcher: Watcher, events: int) -> None:
        if events & READABLE:
            self.loop.add_reader(fd, watcher.on_events, READABLE)
        else:
            self.loop.remove_reader(fd)
        if events & WRITABLE:
            self.loop.add_writer(fd, watcher.on_events, WRITABLE)
        else:
            self.loop.remove_writer(fd)


_pollers: Final[dict[asyncio.AbstractEventLoop, Poller]] = {}


def get_poller() -> Poller:
    """Return the poller of the running event loop."""
    loop = asyncio.get_running_loop()
    poller = _pollers.get(loop)
    if poller is None:
        # An event loop does not announce that it closes.
        for other in list(_pollers):
            if other.is_closed():
                _pollers.pop(other, None)
        poller = Poller(loop, uses_epoll=hasattr(select, "epoll"))
        _pollers[loop] = poller
    return poller
