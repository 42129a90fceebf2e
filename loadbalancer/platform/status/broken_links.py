"""Warns of the persistent paths whose link a command has deleted or replaced."""

import shlex
from collections.abc import Iterable
from contextlib import suppress

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.problems import Remedies, Remedy
from loadbalancer.artifacts.folders.replaced_links import BrokenLink
from loadbalancer.errors import BackendError
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.status.summary import Severity, StatusProblem

_SUSPEND_AUTOSCALING = "first remove target-concurrency and run `up`, and put the key back after the repair"

_STOP_MAY_REPAIR_FILE = (
    "unless the file is a database, the stop may be enough: the newer of the copy and the stored file "
    "becomes the data, and an older copy goes to the directory `conflicts`"
)

_FILE_IS_NOT_MERGED = (
    "compare the two files first, because either may have writes that the other lacks: a program keeps "
    "writing to the stored file until it opens the path again"
)

_DIRECTORY_IS_MERGED = (
    "the stored data has gained the copy's new files; if both have a file, the stored one stays"
)

# SQLite would apply a journal that stays behind to the database that takes the old one's place.
_MOVE_JOURNALS = (
    "always move a database together with its -wal, -shm and -journal files, or it gets corrupted"
)


async def find_broken_links(services: Iterable[Service]) -> list[StatusProblem]:
    problems = []
    for service in services:
        if folder := service.pool.running_spec.files:
            folders = service.backend.folders()
            with suppress(BackendError):  # The next start of a process reports this.
                is_used = folders.is_used(folder)
                links = await folders.list_broken_links(folder)
                problems += [_describe(service, link, is_used=is_used) for link in links]
    return problems


def _describe(service: Service, link: BrokenLink, *, is_used: bool) -> StatusProblem:
    problem = f"a program has replaced the link `{link.path}` with a copy that only this version has"
    if link.own_copy is None:
        problem = f"a program has deleted the link `{link.path}`, but not the data in {link.data}"
        hint = Remedies(Remedy("to restore the link, run", Command("restart", service=service.name)))
    elif is_used or _is_autoscaled(service):
        # Moving files is safe only while nothing runs or can wake. The last process to exit may also restore
        # the link, which would make the steps wrong.
        hint = _advise_stop(service, link)
    else:
        hint = _advise_repair(link)

    title = f"{service.name or 'the service'} does not use its persistent data"
    return StatusProblem(Severity.WARN, title, problem, hint, services=(service.name,))


def _is_autoscaled(service: Service) -> bool:
    return service.pool.replica_set.options.scaling is not None


def _advise_stop(service: Service, link: BrokenLink) -> Remedies:
    name = service.name or DEFAULT_SERVICE
    counts = [f"{name}.{process}=0" for process in service.pool.running_spec.process_types]
    steps = [Command("scale", counts)] if counts else []
    steps.append(Command("status", service=service.name))

    return Remedies(
        _SUSPEND_AUTOSCALING if _is_autoscaled(service) else "",
        Remedy("to stop the service and see how to repair the link, run", *steps),
        _STOP_MAY_REPAIR_FILE if link.is_file else "",
    )


def _advise_repair(link: BrokenLink) -> Remedies:
    data, copy = shlex.quote(str(link.data)), shlex.quote(str(link.own_copy))
    return Remedies(
        _FILE_IS_NOT_MERGED if link.is_file else _DIRECTORY_IS_MERGED,
        f"to use the stored data, move {copy} elsewhere on the server",
        f"to use only the copy instead, move {data} elsewhere, and then {copy} into its place",
        _MOVE_JOURNALS if link.is_file else "",
        "then `scale` each process type up again",
    )
