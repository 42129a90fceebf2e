"""A failure of the output is not blamed on the server."""

import os
import sys
from contextlib import redirect_stdout

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.stdout import open_log_output, write_output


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


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize(
    ("logged", "shown"),
    [
        ("a\x1b]0;title\x07\x1b[2J\x1bc\r\x08\x9bb\n", "ab\n"),
        ("\x1b[31mrot\tgrün\nnext", "\x1b[31mrot\tgrün\x1b[0m\nnext\n"),
        ("\x1b\x1b[2J[2J\n", "[2J\n"),
        ("\x1b]unfinished\nnext\n", "unfinished\nnext\n"),
    ],
)
def test_terminal_gets_only_the_colors_of_a_log(capsysbinary, monkeypatch, is_terminal, logged, shown):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)

    with open_log_output() as write:
        for byte in logged.encode():
            write(bytes([byte]))

    assert capsysbinary.readouterr().out.decode() == (shown if is_terminal else logged)
