"""Adds the running command's `--destination` to the commands that a message suggests.

Without the option, a suggested command would act on production. The server writes many of these messages, but
only the client knows about destinations. A message therefore spells a suggestion as a full command line, and
the commands' own definitions decide whether it takes the option. The words around it do not matter.
"""

import re
from collections.abc import Sequence

import click

_DESTINATION_KEY = "loadbalancer.destination"

_COMMAND_LINE = re.compile(r"(?<![\w/.-])loadbalancer((?: [a-z][\w-]*){1,2})")
"""The program's name, and the words that may name a command and its subcommand."""


def set_destination(destination: str) -> None:
    click.get_current_context().meta[_DESTINATION_KEY] = destination


def add_destination(message: str, services: Sequence[str] = ()) -> str:
    """Return `message` with the option in each command that it suggests.

    Args:
        services: The services that the message concerns, if they may be outside the destination.
    """
    context = click.get_current_context(silent=True)
    destination = context.meta.get(_DESTINATION_KEY) if context else ""
    if context is None or not destination:
        return message
    if services and not any(name.endswith(f"-{destination}") for name in services):
        return message
    # The option appends this suffix to the project's name again.
    message = re.sub(rf"(--project-name \S+)\.{destination}(?![\w.-])", r"\1", message)
    root = context.find_root()
    return _COMMAND_LINE.sub(lambda match: _insert_option(root, match[1].split(), destination), message)


def _insert_option(root: click.Context, words: list[str], destination: str) -> str:
    """Return a command line with the option before its arguments, because `run` passes later options on."""
    command: click.Command | None = root.command
    depth = 0
    while isinstance(command, click.Group) and depth < len(words):
        command = command.get_command(root, words[depth])
        depth += 1
    if command is not None and any(parameter.name == "destination" for parameter in command.params):
        words = [*words[:depth], "--destination", destination, *words[depth:]]
    return " ".join(["loadbalancer", *words])
