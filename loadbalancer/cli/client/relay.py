"""Carries connections to a Unix socket over a pair of pipes, one connection after another.

`relay_connector` passes this file to the Python of a container or a server, and imports `forward` for its own
end. The file therefore uses only the standard library, and the two ends always have the same version.

The other end first sends `READY`. What comes before that is not from the relay, but from a start-up file of
the user's shell, for example.

The client sends `CONNECT`, and the other end returns `CONNECTED`, `REFUSED` or `FORBIDDEN`. After
`CONNECTED`, each end sends frames, which consist of a length and that many bytes. An empty frame closes the
connection. When both ends have sent one, the pipes are free for the next `CONNECT`.
"""

import os
import socket
import struct
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

READY = b"\0relay ready\0"
CONNECT, CONNECTED, REFUSED, FORBIDDEN = b"?", b"+", b"-", b"!"

_LENGTH = struct.Struct("!I")
_MAX_FRAME_BYTES = 256 * 1024


def forward(
    connection: socket.socket, input_fd: int, output_fd: int, on_closing: Callable[[], None] = lambda: None
) -> None:
    """Copy data between `connection` and the pipes until both ends have closed the connection.

    `on_closing` is called once, as soon as this end has nothing more to send.

    Raises:
        EOFError: The other end is gone.
    """

    def send_frames() -> None:
        with suppress(OSError):  # If the pipe is broken, the reader gets the end of its input.
            while data := _receive(connection):
                _write_all(output_fd, _LENGTH.pack(len(data)) + data)
            _write_all(output_fd, _LENGTH.pack(0))
        on_closing()

    sender = threading.Thread(target=send_frames, daemon=True)
    sender.start()
    try:
        while size := _LENGTH.unpack(_read_exactly(input_fd, _LENGTH.size))[0]:
            data = _read_exactly(input_fd, size)
            with suppress(OSError):  # The peer has left, but the frames must be read to their end.
                connection.sendall(data)
    finally:
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)
        sender.join()


def _receive(connection: socket.socket) -> bytes:
    try:
        return connection.recv(_MAX_FRAME_BYTES)
    except OSError:
        return b""


def _read_exactly(fd: int, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := os.read(fd, size - len(data))):
            raise EOFError
        data += part
    return data


def _write_all(fd: int, data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.write(fd, rest) :]


def _serve(path: str) -> None:
    os.write(1, READY)
    while os.read(0, 1) == CONNECT:
        with socket.socket(socket.AF_UNIX) as connection:
            try:
                connection.connect(path)
            except (FileNotFoundError, ConnectionRefusedError):
                os.write(1, REFUSED)
            except PermissionError:
                os.write(1, FORBIDDEN)
            else:
                os.write(1, CONNECTED)
                forward(connection, 0, 1)


if __name__ == "__main__":
    with suppress(EOFError):
        _serve(sys.argv[1])
