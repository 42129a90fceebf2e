"""Finds the containers of services that the project's files no longer have, as after a rename."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import PlanNote, make_data_note
from loadbalancer.cli.compose.checks import host_ports, mounts
from loadbalancer.cli.compose.reading.definitions import TEMPLATE_SUFFIX
from loadbalancer.cli.compose.reading.model import ProjectRefusedError, get_image
from loadbalancer.cli.compose.reading.observed import ObservedProject, get_service, is_running
from loadbalancer.cli.compose.reading.plan import Plan
from loadbalancer.cli.compose.reading.project import ComposeProject, Container

_REMEDY = "to remove it, pass --remove-orphans"


@dataclass(frozen=True)
class Orphan:
    """A service that only the engine still knows.

    Args:
        volumes: The services that would start to write to its data, each with one such volume.
        ports: The services that need one of its ports, each with that port.
    """

    service: str
    containers: Sequence[Container] = field(repr=False)
    volumes: dict[str, str]
    ports: dict[str, int]

    @property
    def successors(self) -> set[str]:
        """The services that cannot run beside it."""
        return {*self.volumes, *self.ports}


def is_variable_on(name: str) -> bool:
    """Return whether one of Compose's boolean variables is set to true."""
    return os.environ.get(name, "").lower() in ("1", "t", "true", "y")


def list_orphaned_services(project: ComposeProject, observed: ObservedProject) -> list[str]:
    """Return the names of the orphans. A service of an inactive profile is none."""
    names = {name for name in map(get_service, observed.list_plain()) if not name.endswith(TEMPLATE_SUFFIX)}
    return project.select_undefined(names)


def compare_orphan(service: str, plan: Plan, observed: ObservedProject) -> Orphan:
    """Return an orphan with its conflicts. `plan.model` must have the ports of the load balancers."""
    containers = observed.list_plain(service)
    written = mounts.collect_written_sources(mounts.list_container_mounts(filter(is_running, containers)))
    bound = {*host_ports.list_bound_ports(containers)}
    volumes = {}
    ports = {}
    for name in plan.services:
        running = filter(is_running, observed.list_containers(plan, name))
        added = mounts.collect_written_sources(mounts.list_planned_mounts(plan.model, name))
        added -= mounts.collect_written_sources(mounts.list_container_mounts(running))
        if shared := written & added:
            volumes[name] = min(shared)
        if taken := bound & host_ports.list_published_ports(plan.model["services"][name]).keys():
            ports[name] = min(taken).number
    return Orphan(service, containers, volumes, ports)


def list_notes(orphan: Orphan, plan: Plan, observed: ObservedProject, *, removes: bool) -> Iterator[PlanNote]:
    """Yield what happens to an orphan and its data.

    Raises:
        ProjectRefusedError: The orphan stays, and has a port that a service needs.
    """
    yield from _list_lost_volumes(orphan, plan, observed)

    prefix = "is no longer in the project"
    if removes:
        message = f"{prefix}, so its containers are removed; its volumes stay"
        yield PlanNote(service=orphan.service, code="notice", message=message)
        return

    if orphan.ports:
        name, port = next(iter(orphan.ports.items()))
        raise ProjectRefusedError(
            f"{orphan.service} {prefix}, but still has port {port}, which {name} needs; {_REMEDY}",
            code=ErrorCode.LISTEN_FAILED,
        )

    for name, volume in orphan.volumes.items():
        message = f"{prefix}, but still runs, and {name} would write to {volume} too; {_REMEDY}"
        yield make_data_note(orphan.service, "shares_data", message)

    if not orphan.volumes and not is_variable_on("COMPOSE_IGNORE_ORPHANS"):
        message = f"{prefix}, but still has a container; {_REMEDY}"
        yield PlanNote(service=orphan.service, code="notice", message=message)


def _list_lost_volumes(orphan: Orphan, plan: Plan, observed: ObservedProject) -> Iterator[PlanNote]:
    """A new service with the orphan's image is probably the same one, but gets new anonymous volumes."""
    targets = [mount.target for mount in mounts.list_container_mounts(orphan.containers) if not mount.source]
    image = orphan.containers[0]["Config"]["Image"]
    for name in plan.services:
        if targets and get_image(plan.model, name) == image and not observed.list_containers(plan, name):
            message = (
                f"it starts without the anonymous volume that {orphan.service} has at {', '.join(targets)}"
            )
            yield make_data_note(name, "detaches_data", message)
