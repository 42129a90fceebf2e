"""The interfaces between a request handler and a replica. `HandlerRunner` runs the handler, and
`UpstreamChannel` is the HTTP/1.1 connection or HTTP/2 stream that carries the request.
"""

import asyncio
import errno
from abc import ABC, abstractmethod
from collections.abc import Generator
from typing import Any, TypeAlias, TypeVar

from mypy_extensions import mypyc_attr

from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.request import ProxyRequest

T = TypeVar("T")

HandlerSteps: TypeAlias = Generator[None, Any, T]
"""A generator that performs part of a request's handling and returns T. `yield` suspends it until
`HandlerRunner.resume` sends a value.
"""


def is_unreachable(error: Exception | None) -> bool:
    """Return whether a connection has ended because TCP timed out, and not because its peer has closed it."""
    return isinstance(error, OSError) and error.errno in (
        errno.ETIMEDOUT,
        errno.EHOSTUNREACH,
        errno.ENETUNREACH,
    )


def _exhaust(generator: HandlerSteps[None]) -> None:
    for _ in generator:
        pass


@mypyc_attr(allow_interpreted_subclasses=True)
class HandlerRunner(ABC):  # noqa: B024  # `DownstreamSession` adds abstract methods.
    """Runs a request handler, which is a generator, without a task.

    Callbacks pass results, such as response chunks, to `resume`, and errors to `fail`. The defaults of the
    other hooks suit a read without a body and without a client of its own, such as a hedge.
    """

    __slots__ = ("_generator", "_is_running")

    def __init__(self) -> None:
        self._generator: HandlerSteps[None] | None = None
        self._is_running = False

    def start(self, generator: HandlerSteps[None]) -> None:
        """Run a generator up to its first `yield`."""
        self._generator = generator
        self.resume(None)

    def resume(self, value: object) -> None:
        """Resume the generator with the value that it is waiting for."""
        generator = self._generator
        if generator is not None:
            self._is_running = True
            try:
                generator.send(value)
                if self._generator is None:
                    _exhaust(generator)
            except StopIteration:
                self._generator = None
            finally:
                self._is_running = False

    def announce_return(self) -> None:
        """Announce that the generator will yield once more and then return. It is then resumed at once.

        This is optional. It saves catching `StopIteration`, for which compiled code builds a traceback.
        """
        self._generator = None

    def fail(self, error: BaseException) -> None:
        """Raise an error inside the generator, wherever it is suspended."""
        generator = self._generator
        if generator is None:
            return
        if self._is_running:  # The generator itself triggered the error.
            asyncio.get_running_loop().call_soon(self.fail, error)
            return
        self._is_running = True
        try:
            generator.throw(error)
            if self._generator is None:
                _exhaust(generator)
        except StopIteration:
            self._generator = None
        finally:
            self._is_running = False

    @property
    def is_retryable(self) -> bool:
        """Whether the request can safely be sent again: it is idempotent, and its body, if any, has been
        received in full and can be replayed.
        """
        return True

    @property
    def allows_connection_reuse(self) -> bool:
        """Whether the request's service lets another request follow on the same HTTP/1.1 connection."""
        return True

    def on_upstream_backpressure(self) -> None:  # noqa: B027
        """Called when the upstream stops or resumes reading the request body, or has taken all of it."""

    def pin_connection(self, connection: "UpstreamChannel") -> bool:
        """Reserve an authenticated upstream connection for this client's later requests. Return False if the
        session does not support this.
        """
        del connection
        return False


@mypyc_attr(allow_interpreted_subclasses=True)
class UpstreamChannel(ABC):
    """An HTTP/1.1 connection or HTTP/2 stream that carries one request at a time to a replica.

    The response is delivered to the `HandlerRunner` that was passed to `send_request` as `driver`. `name`
    identifies the replica in error messages.
    """

    __slots__ = ("is_write_paused", "name")

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_write_paused = False
        """Whether sending is paused because the replica is not reading the request body fast enough."""

    @property
    @abstractmethod
    def is_closing(self) -> bool:
        """Whether the connection is closed or closing."""

    @property
    def is_uploading(self) -> bool:
        """Whether a part of the request body has yet to be sent, and the replica can still receive it."""
        return False

    @abstractmethod
    def send_request(
        self, driver: HandlerRunner, request: ProxyRequest, body: bytes, trailers: list[Header] | None
    ) -> None:
        """Send the request head and the body received so far. `trailers` is None unless the body is complete.
        The response is passed to `driver.resume`.
        """

    @abstractmethod
    def send_body(self, body: bytes, trailers: list[Header] | None) -> None:
        """Send more body data. `trailers` is None unless the body ends here."""

    @abstractmethod
    def set_read_paused(self, paused: bool) -> None:
        """Pause or resume reading the response."""

    def set_driver(self, driver: HandlerRunner) -> None:
        """Pass the request that is in flight to another handler. Only a channel to a replica can do that."""
        raise NotImplementedError

    def limit_reads(self, max_bytes: int) -> None:
        """Read at most this much of the response at a time. HTTP/2 has flow control instead."""
        del max_bytes

    @abstractmethod
    def finish(self, is_request_complete: bool) -> None:
        """Release the channel after a complete response. `is_request_complete` says whether the entire
        request was sent.
        """

    @abstractmethod
    def fail_pending(self) -> None:
        """Fail a request that has no response yet, as if the replica had closed the connection."""

    @abstractmethod
    def abort(self) -> None:
        """Abort the request by closing the connection or resetting the stream, because the response has
        failed or is no longer needed.
        """

    @abstractmethod
    def release(self) -> None:
        """Give the channel back to its pool without having sent a request on it."""

    @abstractmethod
    def half_close(self) -> None:
        """Signal that the client has finished sending through the tunnel."""
