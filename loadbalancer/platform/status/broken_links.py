"""Warns of the persistent paths whose link a command has deleted or replaced."""

from collections.abc import Iterable
from contextlib import suppress

from loadbalancer.api.commands import Command
from loadbalancer.api.problems import Remedy
from loadbalancer.artifacts.folders.replaced_links import BrokenLink
from loadbalancer.errors import BackendError
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.status.summary import Severity, StatusProblem


async def find_broken_links(services: Iterable[Service]) -> list[StatusProblem]:
    problems = []
    for service in services:
        if folder := service.pool.running_spec.files:
            with suppress(BackendError):  # The next start of a process reports this.
                links = await service.backend.folders().list_broken_links(folder)
                problems += [_describe(service.name, link) for link in links]
    return problems


def _describe(service: str, link: BrokenLink) -> StatusProblem:
    if link.own_copy is None:
        problem = f"a program has deleted the link `{link.path}`, but not the data in {link.data}"
        hint = Remedy("to restore the link, run", Command("restart", service=service))
    else:
        problem = f"a program has replaced the link `{link.path}` with a copy that only this version has"
        hint = Remedy(
            f"`scale` its processes to 0, copy what you want to keep from {link.own_copy} to {link.data}, "
            "delete the former, and scale up again"
        )

    title = f"{service} does not use its persistent data"
    return StatusProblem(Severity.WARN, title, problem, hint, services=(service,))
