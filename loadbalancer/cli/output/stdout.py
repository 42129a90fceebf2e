"""Writes to standard output, and reports a failure as one of the output rather than of the server."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError
from loadbalancer.util.printable import drop_escapes


def write_output(data: bytes) -> None:
    """Write `data` at once. End the command successfully if the reader, such as `head`, has closed the pipe.

    Raises:
        CommandError: The output cannot be written, as on a full disk.
    """
    try:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()
    except OSError as error:
        # Python flushes the buffer again at exit, and would report a second failure.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        if isinstance(error, BrokenPipeError):
            raise click.exceptions.Exit from None
        raise CommandError(
            f"cannot write the output: {error.strerror}", code=ErrorCode.STORAGE_ERROR
        ) from None


@contextmanager
def open_log_output() -> Iterator[Callable[[bytes], None]]:
    """Yield a `write_output` for logs. They may quote a visitor, who must not control the user's terminal."""
    if not sys.stdout.isatty():
        yield write_output
        return

    # A chunk may end inside a character or an escape sequence, so only whole lines are written.
    pending = b""

    def write(chunk: bytes) -> None:
        nonlocal pending
        *lines, pending = (pending + chunk).split(b"\n")
        write_output("".join(f"{drop_escapes(line.decode(errors='replace'))}\n" for line in lines).encode())

    yield write
    if pending:
        write(b"\n")
