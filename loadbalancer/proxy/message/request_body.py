"""Buffers a request body so that it can be replayed on a retry. No I/O."""

from collections.abc import Container
from typing import Final

from mypy_extensions import mypyc_attr

from loadbalancer.errors import InternalError
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.trusted_proxies import canonicalize_name

MAX_REPLAY_BYTES: Final = 64 * 1024
"""Maximum body size that is retained for a retry."""


@mypyc_attr(acyclic=True)
class RequestBody:
    """Buffers a request body as it arrives. A body of up to `MAX_REPLAY_BYTES` is kept after sending, so that
    the request can be retried.
    """

    __slots__ = (
        "_buffer",
        "_is_detached",
        "_is_sending",
        "_stripped",
        "is_replayable",
        "received_bytes",
        "trailers",
    )

    def __init__(self) -> None:
        self.received_bytes = 0
        self.trailers: list[Header] | None = None
        """The trailers, or None while the request is incomplete."""
        self.is_replayable = True
        """Whether the body can be resent from the start."""
        self._is_sending = False
        """Whether incoming data is being streamed to a replica."""
        self._is_detached = False
        self._buffer: list[bytes] = []
        self._stripped: tuple[Container[bytes], ...] = ()

    def strip_trailers(self, names: Container[bytes]) -> None:
        """Drop the trailers with these names, whether they have already arrived or arrive later. The names
        must be lowercase, with `-` as the only separator.
        """
        self._stripped += (names,)
        self.add(b"", self.trailers)

    def add(self, data: bytes, trailers: list[Header] | None = None) -> None:
        """Record received body data, and the trailers if the body is complete.

        All data is buffered until `start_sending` is called. After that, the buffer is discarded as soon as
        the body exceeds `MAX_REPLAY_BYTES`.
        """
        self.received_bytes += len(data)
        if trailers:
            trailers = [
                trailer for trailer in trailers if not self._is_stripped(canonicalize_name(trailer[0]))
            ]
        self.trailers = trailers
        if self._is_sending and self.received_bytes > MAX_REPLAY_BYTES:
            self.is_replayable, self._buffer = False, []
        elif data and not self._is_detached:
            self._buffer.append(data)

    def _is_stripped(self, name: bytes) -> bool:
        return any(name in names for names in self._stripped)

    def detach(self) -> bytes:
        """Return the data of a body that exceeds `MAX_REPLAY_BYTES`. The caller stores all further data."""
        data = b"".join(self._buffer)
        self._buffer = []
        self._is_detached = True
        return data

    def start_sending(self) -> bytes:
        """Start streaming to a replica, and return the data buffered so far."""
        self._is_sending = True
        data = b"".join(self._buffer)
        if self.received_bytes > MAX_REPLAY_BYTES:
            self.is_replayable, self._buffer = False, []
        return data

    def rewind(self) -> None:
        """Prepare to resend the body to another replica.

        Raises:
            InternalError: The body is not replayable.
        """
        if not self.is_replayable:
            raise InternalError("cannot retry a request whose body was not fully buffered")
        self._is_sending = False
