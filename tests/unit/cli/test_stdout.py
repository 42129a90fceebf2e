"""A failure of the output is not blamed on the server."""

import os
from contextlib import redirect_stdout

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.stdout import write_output


def test_full_disk_is_a_storage_error() -> None:
    with open("/dev/full", "w") as full, redirect_stdout(full), pytest.raises(CommandError) as raised:
        write_output(b"line")
    assert raised.value.code is ErrorCode.STORAGE_ERROR


def test_closed_pipe_ends_the_command_quietly() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as pipe, redirect_stdout(pipe), pytest.raises(click.exceptions.Exit) as raised:
        write_output(b"line")
    assert raised.value.exit_code == 0
