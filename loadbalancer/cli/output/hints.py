"""Adds the running command's `--destination` to the commands that a message suggests.

Without the option, a suggested command would act on production. The server writes many of these messages, but
only the client knows about destinations.
"""

import re
from collections.abc import Sequence

import click

_DESTINATION_KEY = "loadbalancer.destination"

_COMMAND = re.compile(
    r"(?:(?:`|run: |there: |\()loadbalancer |(?<!not )(?:run|Use) `)"
    r"(?:(?:cron|jobs) \w+|add|certificates|deploy|down|env|forget|logs|resume|rm|rollback|run|scale|services"
    r"|status|up|versions)(?![\w-])"
)
"""A suggested command up to its arguments. The option goes there, because `run` passes later ones on."""


def set_destination(destination: str) -> None:
    click.get_current_context().meta[_DESTINATION_KEY] = destination


def add_destination(message: str, services: Sequence[str] = ()) -> str:
    """Return `message` with the option in each command that it suggests.

    Args:
        services: The services that the message concerns, if they may be outside the destination.
    """
    context = click.get_current_context(silent=True)
    destination = context.meta.get(_DESTINATION_KEY) if context else ""
    if not destination or (services and not any(name.endswith(f"-{destination}") for name in services)):
        return message
    # The option appends this suffix to the project's name again.
    message = re.sub(rf"(--project-name \S+)\.{destination}(?![\w.-])", r"\1", message)
    return _COMMAND.sub(rf"\g<0> --destination {destination}", message)
