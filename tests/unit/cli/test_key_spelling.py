"""In a project, a message names the key of the file, and not the flag of `serve`."""

import click
import pytest

from loadbalancer.cli.output.hints import CommandTarget, complete_commands, set_target
from loadbalancer.config.key_spelling import spell_as_keys


def test_flag_of_a_service_becomes_its_key() -> None:
    message = "the --build-command on the server timed out (--before-timeout)"
    assert spell_as_keys(message) == "the `build-command` on the server timed out (`before-timeout`)"


@pytest.mark.parametrize(
    "message",
    [
        "start with --admin-token",
        "run: loadbalancer deploy --env NAME=VALUE --command COMMAND",
        "create one (docker network create --driver overlay --label a)",
        "there is no program 'app --user'",
        "exited with code 2; last output: unknown option --memory",
    ],
)
def test_other_flags_stay(message: str) -> None:
    assert spell_as_keys(message) == message


@pytest.mark.parametrize(
    ("command", "has_project", "expected"),
    [
        ("up", True, "`start-timeout`"),
        ("up", False, "`start-timeout`"),
        ("deploy", True, "--start-timeout"),
        ("status", False, "--start-timeout"),
    ],
)
def test_only_the_user_of_a_file_gets_keys(command: str, has_project: bool, expected: str) -> None:
    with click.Context(click.Command(command)):
        set_target(CommandTarget(has_project=has_project))
        assert complete_commands("raise --start-timeout", []) == f"raise {expected}"
