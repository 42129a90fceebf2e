"""What a socket gets of a turn of the loop: writes several in a row, and reads a bounded share.

A write to a socket wakes the process at its other end if that process sleeps, and a wake-up costs about a
tenth of the CPU time of a request. Between two writes, the process has handled the first and sleeps again. So
a busy lane holds whole messages back, and writes up to `BATCH` of them one after the other: a process wakes
up once for all messages to it.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

BATCH: Final = 32
"""Maximum number of messages in a batch. The first waits until the last has come, which is about 0.4 ms."""


SHARE: Final = 32 * 1024
"""Bytes of chunks or frames that a turn takes of one connection. Each costs time, and they may be tiny."""

FULL: Final = 250_000
"""Bytes of a read that fills the buffer of the event loop, which would read on, 32 times in one turn."""


class WriteBatch:
    """The messages that a lane holds back, at the longest until the end of the present turn of the loop.

    Args:
        defect: Called with an error that writing a message should not raise.
    """

    __slots__ = ("_defect", "_scheduled", "messages")

    def __init__(self, defect: Callable[[BaseException], None]) -> None:
        self._defect = defect
        self._scheduled = False
        """Whether `_end_of_turn` will be called."""
        self.messages: list[tuple[asyncio.Transport, bytes]] = []

    def grown(self) -> None:
        """The batch has its first message, or is full. A full batch is written at once."""
        if len(self.messages) >= BATCH:
            self.write()
        elif not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._end_of_turn)

    def write(self) -> None:
        """Write all messages that are held back, in their order."""
        messages, self.messages = self.messages, []
        for transport, message in messages:
            try:
                if not transport.is_closing():  # else the connection has ended meanwhile
                    transport.write(message)
            except Exception as error:
                self._defect(error)

    def _end_of_turn(self) -> None:
        self._scheduled = False
        self.write()


class BatchedTransport:
    """The transport of a connection some of whose messages are written in batches.

    It has the methods of `asyncio.Transport` that the lane needs. Those that write or end the connection
    first write the batch, so that the bytes keep their order.

    Args:
        transport: The transport of the event loop. Nothing else may write to it.
        batch: The batch of the lane.
    """

    __slots__ = ("_batch", "_resting", "_transport", "held", "is_closing")

    def __init__(self, transport: asyncio.Transport, batch: WriteBatch) -> None:
        self._transport = transport
        self._batch = batch
        self.held = False
        """Whether no bytes are received for now."""
        self._resting = 0
        """Calls of `share` whose next turn is not over."""
        self.is_closing: Callable[[], bool] = transport.is_closing
        """Whether the connection is closed, or is being closed."""

    def post(self, message: bytes) -> None:
        """Write a message at the latest at the end of the present turn of the loop."""
        batch = self._batch
        batch.messages.append((self._transport, message))
        if not 1 < len(batch.messages) < BATCH:
            batch.grown()

    def write(self, data: bytes) -> None:
        """Write bytes at once."""
        if self._batch.messages:
            self._batch.write()
        self._transport.write(data)

    def write_eof(self) -> None:
        """Close this side of the connection after all bytes are written."""
        self._write_batch()
        self._transport.write_eof()

    def can_write_eof(self) -> bool:
        """Whether the connection supports `write_eof`."""
        return self._transport.can_write_eof()

    def close(self) -> None:
        """Close the connection after all bytes are written."""
        self._write_batch()
        self._transport.close()

    def abort(self) -> None:
        """Close the connection at once."""
        self._write_batch()
        self._transport.abort()

    def hold(self, held: bool) -> None:
        """Pause or resume receiving bytes."""
        if held is self.held:
            return
        self.held = held
        if self._resting or self._transport.is_closing():
            return
        if held:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def share(self, data: bytes, most: int, receive: Callable[[bytes], None]) -> bytes:
        """Return the part of a large read that this turn takes, and read no more before the next turn.

        Args:
            data: The bytes that were read.
            most: Maximum size of the part.
            receive: Gets the others in the next turn.
        """
        if not self.held and not self._resting and not self._transport.is_closing():
            self._transport.pause_reading()
        self._resting += 1
        asyncio.get_running_loop().call_soon(self._go_on, data[most:], receive)
        return data[:most]

    def _go_on(self, rest: bytes, receive: Callable[[bytes], None]) -> None:
        if rest and not self._transport.is_closing():
            receive(rest)
        self._resting -= 1
        if not self.held and not self._resting and not self._transport.is_closing():
            self._transport.resume_reading()

    def get_extra_info(self, name: str) -> Any:
        """Information about the connection: see `asyncio.BaseTransport`."""
        return self._transport.get_extra_info(name)

    def detach(self) -> asyncio.Transport:
        """Return the transport of the event loop, for a protocol that writes no batches."""
        self._write_batch()
        return self._transport

    def _write_batch(self) -> None:
        if self._batch.messages:
            self._batch.write()
