"""Adds `--destination` to a suggested `up`, which without it would deploy production. No I/O."""

from collections.abc import Mapping

from loadbalancer.api.commands import Command, Message, list_commands
from loadbalancer.api.problems import Remedies, Remedy


def infer_destinations(projects: Mapping[str, str]) -> dict[str, str]:
    """Return the destination of each service, or an empty string, given the project of each.

    The server stores no destination, but sees its suffix in names such as `web-staging` of `shop.staging`.
    A directory `example.com` gives such names too, so the project without the suffix must also exist.
    """
    known = set(projects.values())

    destinations = {}
    for service, project in projects.items():
        production, _, suffix = project.rpartition(".")
        is_destination = production and production in known and service.endswith(f"-{suffix}")
        destinations[service] = suffix if is_destination else ""
    return destinations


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
