"""Adds `--destination` to a suggested `up`, which without it would deploy production. No I/O."""

from loadbalancer.api.commands import Command, Message, list_commands
from loadbalancer.api.problems import Remedies, Remedy


def add_destination(text: str, destination: str | None) -> str:
    """Return a message or its remedies, with `--destination` in each `up`."""
    if not destination:
        return text
    if isinstance(text, Remedies):
        return Remedies(*(add_destination(item, destination) for item in text.items))
    if isinstance(text, Remedy):
        return Remedy(*(add_destination(part, destination) for part in (text.advice, *text.steps)))

    parts: list[str | Command] = []
    position = 0
    for listed in list_commands(text):
        arguments = listed["arguments"]
        if listed["name"] == "up" and "--destination" not in arguments:
            arguments = [*arguments, "--destination", destination]

        command = Command(listed["name"], arguments, listed["service"], listed["project"])
        parts += [text[position : listed["start"]], command]
        position = listed["end"]
    return Message(*parts, text[position:])
