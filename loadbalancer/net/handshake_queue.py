"""Paces the TCP handshakes with one server, so that a burst does not overflow its listen backlog.

A kernel whose backlog is full drops packets silently. A dropped SYN is sent again only after a second. If the
last packet of a handshake is dropped, the client even has a connection that the server may never accept.

How many handshakes run at once depends on the shortest recent round trip. A near server needs only a few, and
its silence soon shows that the SYN was dropped. A distant server needs many, and is left to the kernel.
"""

import asyncio
import errno
import math
import os
import socket
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from loadbalancer.net.sockets import get_round_trip, make_stream_socket, start_connecting

NEAR_ROUND_TRIP_SECONDS = 0.001

ROUND_TRIP_SAMPLES = 16
"""How many handshakes count as recent. A single one may be delayed, and an address may move."""

RETRY_BACKOFF = 1.5
"""The factor by which each retry of a handshake waits longer than the one before."""


@dataclass(frozen=True, slots=True)
class HandshakePace:
    """How the handshakes with a server are paced.

    Args:
        limit: The most handshakes that may be unfinished at once.
        retry_after: The seconds after which an unanswered handshake starts again, or 0 for never.
    """

    limit: float
    retry_after: float = 0.0


LOCAL_PACE = HandshakePace(1, 0.002)
"""On one machine, a handshake finishes within the system call unless the backlog is full."""

NEAR_PACE = HandshakePace(4, 0.1)
"""The limit is below the smallest common backlog, which is the 5 of Python's `http.server`."""

DISTANT_PACE = HandshakePace(math.inf)


def choose_pace(round_trip: float) -> HandshakePace:
    """Return the pace for a round trip in seconds, which is 0 for a server on this machine."""
    if not round_trip:
        return LOCAL_PACE
    return NEAR_PACE if round_trip <= NEAR_ROUND_TRIP_SECONDS else DISTANT_PACE


@dataclass(eq=False, slots=True)
class _Handshake:
    family: int
    address: Any
    result: "asyncio.Future[tuple[socket.SocketType, bool] | OSError]"
    retries: int = 0
    timer: asyncio.TimerHandle | None = None


class HandshakeQueue:
    """Connects sockets to one server, in the order of the calls.

    Callbacks advance the queue, so that it can refill a backlog within one event loop iteration.

    Args:
        pace: The pace until the first handshake has shown the round trip.
        may_use_fd: Returns whether a connection may take a file descriptor.
        on_progress: Called when the server has accepted a connection while others wait for their turn.
    """

    def __init__(
        self,
        pace: HandshakePace,
        may_use_fd: Callable[[int], bool] = lambda _: True,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._pace = pace
        self._may_use_fd = may_use_fd
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()
        self._round_trips: deque[float] = deque(maxlen=ROUND_TRIP_SAMPLES)
        self._waiting: OrderedDict[_Handshake, None] = OrderedDict()
        self._unfinished: dict[_Handshake, socket.SocketType] = {}

    def is_empty(self) -> bool:
        """Return whether no handshake is unfinished, so that none waits either."""
        return not self._unfinished

    async def connect(self, family: int, address: Any) -> tuple[socket.SocketType, bool]:
        """Return a connected socket, and whether its handshake has finished within the system call. The
        caller sets the timeout.

        Raises:
            OSError: The connection failed.
        """
        handshake = _Handshake(family, address, self._loop.create_future())
        self._waiting[handshake] = None
        self._advance()

        try:
            outcome = await handshake.result
        except asyncio.CancelledError:
            self._withdraw(handshake)
            raise

        if isinstance(outcome, OSError):
            raise outcome
        return outcome

    def _advance(self) -> None:
        while self._waiting and len(self._unfinished) < self._pace.limit:
            handshake, _ = self._waiting.popitem(last=False)
            if not handshake.result.cancelled():
                self._start(handshake)

    def _start(self, handshake: _Handshake) -> None:
        try:
            sock, is_connected = self._send_syn(handshake)
        except OSError as error:
            handshake.result.set_result(error)
            return

        if is_connected:
            self._succeed(handshake, sock, round_trip=0.0)
            return

        self._unfinished[handshake] = sock
        self._loop.add_writer(sock.fileno(), self._check, handshake)
        if self._pace.retry_after:
            delay = self._pace.retry_after * RETRY_BACKOFF**handshake.retries
            handshake.timer = self._loop.call_later(delay, self._check, handshake)

    def _send_syn(self, handshake: _Handshake) -> tuple[socket.SocketType, bool]:
        sock = make_stream_socket(handshake.family)
        try:
            if not self._may_use_fd(sock.fileno()):
                raise OSError(errno.EMFILE, "the open file limit is almost reached (ulimit -n)")
            return sock, start_connecting(sock, handshake.address)
        except OSError:
            sock.close()
            raise

    def _check(self, handshake: _Handshake) -> None:
        """Finish a handshake if the server has responded, and otherwise start it again on a new socket."""
        sock = self._stop_watching(handshake)

        if handshake.result.cancelled():
            sock.close()
        elif code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            sock.close()
            handshake.result.set_result(OSError(code, os.strerror(code)))
        elif _is_connected(sock):
            self._succeed(handshake, sock, get_round_trip(sock))
        else:
            sock.close()
            handshake.retries += 1
            self._start(handshake)

        self._advance()

    def _succeed(self, handshake: _Handshake, sock: socket.SocketType, round_trip: float) -> None:
        self._round_trips.append(round_trip)
        self._pace = choose_pace(min(self._round_trips))

        handshake.result.set_result((sock, not round_trip))
        if self._waiting:
            self._on_progress()

    def _withdraw(self, handshake: _Handshake) -> None:
        self._waiting.pop(handshake, None)

        result = handshake.result
        if handshake in self._unfinished:
            self._stop_watching(handshake).close()
            self._advance()
        elif not result.cancelled() and not isinstance(outcome := result.result(), OSError):
            outcome[0].close()

    def _stop_watching(self, handshake: _Handshake) -> socket.SocketType:
        sock = self._unfinished.pop(handshake)
        self._loop.remove_writer(sock.fileno())
        if handshake.timer is not None:
            handshake.timer.cancel()
        return sock


def _is_connected(sock: socket.SocketType) -> bool:
    try:
        sock.getpeername()
    except OSError:
        return False
    return True
