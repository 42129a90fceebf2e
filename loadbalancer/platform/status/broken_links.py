"""Warns of the persistent paths whose link a command has deleted or replaced."""

from collections.abc import Iterable
from contextlib import suppress

from loadbalancer.api.commands import Command
from loadbalancer.api.problems import Remedies, Remedy
from loadbalancer.artifacts.folders.replaced_links import BrokenLink
from loadbalancer.errors import BackendError
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.status.summary import Severity, StatusProblem


async def find_broken_links(services: Iterable[Service]) -> list[StatusProblem]:
    problems = []
    for service in services:
        if folder := service.pool.running_spec.files:
            folders = service.backend.folders()
            with suppress(BackendError):  # The next start of a process reports this.
                is_used = folders.is_used(folder)
                links = await folders.list_broken_links(folder)
                problems += [_describe(service.name, link, is_used=is_used) for link in links]
    return problems


def _describe(service: str, link: BrokenLink, *, is_used: bool) -> StatusProblem:
    problem = f"a program has replaced the link `{link.path}` with a copy that only this version has"
    if link.own_copy is None:
        problem = f"a program has deleted the link `{link.path}`, but not the data in {link.data}"
        hint = Remedies(Remedy("to restore the link, run", Command("restart", service=service)))
    elif is_used:
        # The exit of the last process may restore the link, and steps from before would then do harm.
        hint = Remedies(
            "`scale` all its processes to 0, and run `status` again for the steps of the repair",
            "a single file may need none, because the newer of the two becomes the data, and an older copy "
            "goes to the directory `conflicts`",
        )
    else:
        # SQLite would apply a journal that stays behind to the database that takes the old one's place.
        hint = Remedies(
            f"to keep the copy, move {link.data} elsewhere, and then {link.own_copy} into its place",
            "to return to the stored data instead, move only the copy elsewhere",
            "always move a database together with its -wal, -shm and -journal files, or it gets corrupted",
            "then scale up again",
        )

    title = f"{service} does not use its persistent data"
    return StatusProblem(Severity.WARN, title, problem, hint, services=(service,))
