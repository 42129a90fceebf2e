"""Decides what a restore does with each persistent path and volume. No I/O.

A project's data belongs together: rows refer to uploads. All of it therefore comes from the backup, unless
the user has excluded a part, or has confirmed that it is missing.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.format import BackupManifest, DataArchive, DataSegment, ExternalData
from loadbalancer.artifacts.backup.selection import ServiceData, format_exclusions, resolve_exclusions
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.backup_driver import DataLookup

_STARTS_EMPTY = "will be empty, except for the version's own files"


@dataclass(frozen=True, slots=True)
class FoundData:
    """Data that a service needs, and what this server has in its place.

    Args:
        data: As the backup lists it, or as this server does if the backup does not.
        links: As in `Root`.
    """

    service: str
    data: ExternalData
    lookup: DataLookup
    links: tuple[str, str] | None = None

    @property
    def entry(self) -> ServiceData:
        return ServiceData(self.service, self.data)

    @property
    def local(self) -> ExternalData:
        return self.data.model_copy(update={"location": self.lookup.location})

    def describe(self) -> str:
        return f"{self.service}: {self.local.describe()}"


@dataclass(frozen=True, slots=True)
class Destination:
    """An archive of a backup, and the place that it gets on this server."""

    found: FoundData
    archive: DataArchive


@dataclass(slots=True)
class DataPlan:
    """What a restore does with the data.

    Args:
        missing: What the services will lack, which the user must confirm.
        existing: The data of the backup in whose place a new server already has other data.
        skipped: The data that gets nothing from the backup, or only a part.
        warnings: What stays as it is, and needs no confirmation.
        aside: The name under which the present data is kept, or an empty string if none is replaced.
    """

    destinations: list[Destination] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    existing: list[FoundData] = field(default_factory=list)
    skipped: list[FoundData] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    aside: str = ""

    def group_by_node(self) -> list[list[Destination]]:
        """Return the destinations that one data tool can reach. Only a Swarm has several such groups."""
        groups: dict[str, list[Destination]] = {}
        for destination in self.destinations:
            groups.setdefault(destination.found.lookup.node, []).append(destination)
        return list(groups.values())

    @property
    def segments(self) -> list[DataSegment]:
        """What the client must upload, in this order."""
        destinations = [destination for group in self.group_by_node() for destination in group]
        return [segment for destination in destinations for segment in destination.archive.segments]


def plan_new_server(
    manifest: BackupManifest,
    needed: Sequence[FoundData],
    occupied: Collection[str],
    *,
    exclude: Sequence[str],
    aside: str,
) -> DataPlan:
    """Plan the restore of a whole server.

    Args:
        occupied: The locations on this server that already have data.
        aside: The name under which to keep that data. If it is empty, that data may not be replaced.

    Raises:
        BadRequestError: A name in `exclude` is invalid.
    """
    plan = DataPlan()
    for found in _apply_exclusions(plan, needed, exclude):
        archive = manifest.data.get(found.data.location)
        if not found.data.is_copyable:
            _plan_external(plan, found)
        elif found.lookup.exists is None:
            plan.skipped.append(found)
            plan.missing.append(_explain_unreachable(found))
        elif archive is None:
            _plan_unsaved(plan, found, backup_has_data=bool(manifest.data))
        else:
            _plan_saved(plan, Destination(found, archive), found.lookup.location in occupied, aside)
    return plan


def _plan_external(plan: DataPlan, found: FoundData) -> None:
    """Check something that no backup contains, such as a bind mount."""
    if found.lookup.exists is None:
        plan.missing.append(f"{found.describe()} cannot be checked")
    elif not found.lookup.exists:
        plan.missing.append(f"{found.describe()} is missing")


def _plan_unsaved(plan: DataPlan, found: FoundData, *, backup_has_data: bool) -> None:
    """Plan for a persistent path or a volume that the backup lacks."""
    plan.skipped.append(found)
    if not found.lookup.exists:
        plan.missing.append(f"{found.describe()} is not in the backup, so it {_STARTS_EMPTY}")
        return

    # With a backup of the services alone, users copy all data first. Beside restored data, however, what the
    # server has is from another time.
    lines = plan.missing if backup_has_data else plan.warnings
    lines.append(f"{found.describe()} is not in the backup, so it keeps what this server has in it")


def _plan_saved(plan: DataPlan, destination: Destination, is_occupied: bool, aside: str) -> None:
    found = destination.found
    if is_occupied:
        plan.existing.append(found)
        plan.aside = aside

    # Unless the request has `replace_data`, the server's data stays, and the user must accept that.
    if is_occupied and not aside:
        plan.skipped.append(found)
        plan.missing.append(f"{found.describe()} already has data, which would stay instead of the backup's")
        return

    plan.destinations.append(destination)
    if destination.archive.omitted:
        plan.skipped.append(found)
        plan.missing += (f"{found.describe()} will lack {path}" for path in destination.archive.omitted)


def plan_replacement(
    manifest: BackupManifest, needed: Sequence[FoundData], *, exclude: Sequence[str], aside: str
) -> DataPlan:
    """Plan a restore that replaces the present data of a project.

    Raises:
        BadRequestError: A name in `exclude` is invalid.
        ConflictError: Data that is not excluded cannot be restored.
    """
    plan = DataPlan(aside=aside)
    lacking = []
    reasons = []
    for found in _apply_exclusions(plan, needed, exclude):
        archive = manifest.data.get(found.data.location)
        if archive is None:
            reasons.append(f"the backup lacks {found.entry.describe()}")
        elif archive.omitted:
            reasons.append(f"the backup lacks {archive.omitted[0]} in {found.entry.describe()}")
        elif found.lookup.exists is None:
            reasons.append(_explain_unreachable(found))
        else:
            plan.destinations.append(Destination(found, archive))
            continue
        lacking.append(found.entry)

    if lacking:
        advice = ""
        if plan.destinations:
            advice = (
                "; the other data may not fit what stays, but to restore it anyway, pass "
                f"`{format_exclusions(lacking)}`"
            )
        raise ConflictError(
            f"nothing was restored, because {', and '.join(reasons)}{advice}",
            code=ErrorCode.INCOMPLETE_BACKUP,
        )
    return plan


def _apply_exclusions(plan: DataPlan, needed: Sequence[FoundData], names: Sequence[str]) -> list[FoundData]:
    """Add the excluded data to `plan`, and return the rest. A shared volume counts once."""
    unique: dict[tuple[str, str], FoundData] = {}
    for found in needed:
        unique.setdefault((found.data.kind, found.lookup.location), found)

    declared = [found.entry for found in unique.values() if found.data.is_copyable]
    excluded = resolve_exclusions(declared, names)

    remaining = []
    for found in unique.values():
        if found.data.location in excluded:
            plan.skipped.append(found)
            outcome = _STARTS_EMPTY if found.lookup.exists is False else "stays as it is"
            plan.warnings.append(f"{found.describe()} is excluded, so it {outcome}")
        else:
            remaining.append(found)
    return remaining


def _explain_unreachable(found: FoundData) -> str:
    problem = f" ({found.lookup.problem})" if found.lookup.problem else ""
    return f"the load balancer cannot reach {found.entry.describe()}{problem}"
