"""Creates the asyncio transports of accepted connections, without a task for each."""

import asyncio
import socket
from typing import Any


class TransportOpener:
    """Connects accepted sockets to their protocols.

    The only public way to do so is the coroutine `connect_accepted_socket`. It waits for no I/O, only for the
    event loop to call `connection_made` in its next iteration, so this class steps it by hand. A task would
    cost more than a request. It could also be cancelled, and uvloop would then close the socket without
    calling `connection_lost`.
    """

    def __init__(self) -> None:
        self._loop: Any = asyncio.get_running_loop()
        self.opening: list[tuple[Any, Any]] = []
        """The suspended coroutines, each with the future that it waits for."""
        self._should_abort = False
        self._next_protocol: Any = None

    def open(self, connection: socket.socket, protocol: Any) -> None:
        """Hand a socket to the event loop, which calls `connection_made` in its next iteration."""
        self._next_protocol = protocol
        coroutine = self._loop.connect_accepted_socket(self._take_protocol, connection)
        try:
            waiter = coroutine.send(None)
        except OSError:  # The client has disconnected.
            connection.close()
            return
        self._wait(coroutine, waiter)

    def abort(self) -> None:
        """Abort each connection that is being opened, as soon as it has a transport."""
        self._should_abort = True

    def _take_protocol(self) -> Any:
        protocol, self._next_protocol = self._next_protocol, None
        return protocol

    def _wait(self, coroutine: Any, waiter: Any) -> None:
        if not self.opening:
            self._loop.call_soon(self._finish)
        self.opening.append((coroutine, waiter))

    def _finish(self) -> None:
        opening, self.opening = self.opening, []
        for coroutine, waiter in opening:
            if not waiter.done():
                self._wait(coroutine, waiter)
                continue
            try:
                if self._should_abort:
                    coroutine.send(None)
                else:
                    next(coroutine.__await__(), None)  # Catching `StopIteration` is slow in compiled code.
            except StopIteration as finished:
                finished.value[0].abort()
            except Exception as error:  # The coroutine has closed its transport, and the others must go on.
                if not isinstance(error, OSError):
                    self._loop.call_exception_handler({"message": "accepting failed", "exception": error})
