"""Writes to standard output, and reports a failure as one of the output rather than of the server."""

import os
import sys

import click

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError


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
