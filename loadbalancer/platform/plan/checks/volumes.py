"""Finds the steps of a plan that would detach, hide or share a volume. No I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import PurePosixPath
from posixpath import normpath

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.api.problems import Problem
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.values.data_paths import (
    FormerName,
)
from loadbalancer.config.values.mounts import (
    Mount,
    list_added_mounts,
    list_data_mounts,
    list_detached_mounts,
    list_hiding_mounts,
    list_writable_targets,
    parse_mount,
)
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan import renaming
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.checks.advice import describe_detachment, summarize_detachment
from loadbalancer.platform.plan.facts import ServiceData, Switch
from loadbalancer.platform.state.service_list import ServiceEntry, describe_owner


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    desired, planned, disposable = edit.observed.desired, edit.new_spec, edit.entry.options.disposable
    if planned is not None and (retired := plan.state.retired_options.get(edit.name)):
        # `check_returning_service` has the advice for a mount that replaces an anonymous volume.
        targets = list_writable_targets(list_data_mounts(planned.all_volumes))
        replaced = {Mount("", target, is_writable=True) for target in targets}
        volumes = tuple(text for text in retired.volume if parse_mount(text) not in replaced)
        yield from check_detached_volumes(edit.name, ServiceSpec(volumes=volumes), planned, None, disposable)

    if desired is None or planned is None or (running := desired.expected_version) is None:
        return

    # Only `up` restores what a rollback has left out of the file.
    is_own_file = plan.request.project and (edit.previous or edit.entry).project == edit.entry.project
    configured = desired.expected_spec if is_own_file and edit.spec.container_template is None else None
    yield from check_detached_volumes(edit.name, running.spec, planned, configured, disposable)


def check_returning_service(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield a question for each new mount that would hide the files of a removed service's anonymous volume.

    Only a running service can pass those files on to a new volume.
    """
    retired = plan.state.retired_options.get(edit.name)
    earlier_paths = {
        mount.target for mount in map(parse_mount, retired.volume if retired else ()) if mount.source
    }
    anonymous_paths = plan.facts.data[edit.name].anonymous_paths

    for mount in list_data_mounts(edit.entry.options.volume):
        if not (mount.source and mount.is_writable) or mount.target in earlier_paths:
            continue

        if any(map(PurePosixPath(mount.target).is_relative_to, anonymous_paths)):
            message = (
                f"{mount.describe()} would hide the files that the service had in {mount.target} before its "
                "removal, which are in an anonymous volume"
            )
            remedy = "to keep them, deploy with the earlier value of `volume` first, and then make this edit"
            yield Finding(Kind.DETACHES_DATA, edit.name, message, [remedy], cost="data")


def check_switch(switch: Switch) -> Iterator[Finding]:
    yield from check_detached_volumes(switch.name, switch.mounts, switch.next_mounts)
    if switch.is_rollback:
        yield from check_hidden_volumes(switch.name, switch.mounts, switch.next_mounts)


def check_detached_volumes(
    name: str,
    running: ServiceSpec,
    planned: ServiceSpec,
    configured: ServiceSpec | None = None,
    disposable: Collection[str] | None = None,
) -> Iterator[Finding]:
    """Yield a note for each writable volume of the running version or of the file that `planned` lacks.

    Args:
        configured: What the same file asked for last time.
        disposable: The value of that key, or None if it has no effect on the change.
    """
    planned_mounts = list_data_mounts(planned.all_volumes)
    places = {(mount.source, mount.target) for mount in planned_mounts}
    in_file = list_data_mounts(configured.all_volumes if configured else ())

    # After a rollback, a volume of the file may have data although the running version does not mount it.
    mounted = list_data_mounts(running.all_volumes)
    sources = {mount.source for mount in mounted}
    unmounted = [mount for mount in in_file if mount.source and mount.source not in sources]

    added = list_added_mounts(running.all_volumes, planned.all_volumes)
    is_compose = planned.container_template is not None
    detached = list_detached_mounts([*mounted, *unmounted], planned_mounts)
    for mount in (*mounted, *unmounted):
        if mount in detached:
            summary = summarize_detachment(mount)
        elif mount.is_writable and (mount.source, mount.target) not in places:
            summary = f"the new version no longer mounts {mount.describe()} at {mount.target}"
        else:
            continue

        if mount in mounted:
            yield describe_detachment(name, summary, mount, disposable, added=added, is_compose=is_compose)
        else:
            yield Finding(Kind.DETACHES_DATA, name, summary)


def check_seeding(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    """Yield a question for each seeded volume that a new version lacks, and so would not mount."""
    if (planned := edit.new_spec) is None:
        return

    data = plan.facts.data[edit.name]
    kept = {mount.source for mount in list_data_mounts(planned.volumes)}
    for mount in map(parse_mount, data.seeded):
        if mount.source not in kept:
            summary = (
                f"the new version does not mount {mount.describe()}, which has the files in {mount.target}"
            )
            yield describe_detachment(edit.name, summary, mount, edit.entry.options.disposable)


def refuse_rollback(switch: Switch) -> Sequence[Finding]:
    reject_outdated_mounts(switch.name, switch.mounts.volumes, switch.target, switch.seeded)
    return ()


def reject_outdated_mounts(
    name: str, running: Sequence[str], earlier: ServiceVersion, seeded: Sequence[str]
) -> None:
    """Raise `ConflictError` if a rollback would mount a volume over the wider one that has replaced it.

    Args:
        running: All volumes that the running version mounts.
        seeded: Those that `earlier` mounts although its spec lacks them. Each has started with a copy of the
            mounts inside it.
    """
    restored = list_data_mounts([*earlier.spec.volumes, *seeded])
    for inner, outer in list_hiding_mounts(list_data_mounts(running), restored):
        if inner.source and inner.is_writable and outer in list_data_mounts(seeded):
            problem = Problem(
                f"cannot roll {name or 'the service'} back to version {earlier.number}: it mounts "
                f"{inner.describe()} at {inner.target}, which would hide what has been written there since "
                f"{outer.describe()} took its place",
                f'to keep the present data, deploy the earlier code with "{outer.source}:{outer.target}" '
                "in volume",
                f'to return to the earlier data too, deploy it with "{inner.source}:{inner.target}" instead',
            )
            raise ConflictError(problem, code=ErrorCode.VOLUME_OUTDATED)


def check_hidden_volumes(name: str, running: ServiceSpec, earlier: ServiceSpec) -> Iterator[Finding]:
    """Yield a note for each mount that a rollback puts inside a volume of the running version."""
    mounted = list_data_mounts(running.all_volumes)
    for inner, outer in list_hiding_mounts(mounted, list_data_mounts(earlier.all_volumes)):
        message = (
            f"the earlier version mounts {inner.describe()} at {inner.target}, which hides what "
            f"{outer.describe()} has there"
        )
        remedy = "to get the data back, deploy without that mount"
        yield Finding(Kind.DETACHES_DATA, name, message, [remedy], cost="data")


def check_sharing(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    _reject_shared_seeding(edit.name, plan.facts.data[edit.name], plan.wanted)
    return check_shared_volumes(
        edit.entry, edit.previous, plan.volume_writers, plan.volume_owners, plan.dropped
    )


def check_shared_volumes(
    entry: ServiceEntry,
    previous: ServiceEntry | None,
    writers: Mapping[str, Sequence[ServiceEntry]],
    owners: Mapping[str, str],
    dropped: Collection[str],
) -> Iterator[Finding]:
    """Yield a note for each volume that a service shares without declaring it.

    Args:
        writers: The services that write to each volume after the change.
        owners: The owner of each volume before the change.
        dropped: The project's services that keep running although its file no longer has them.

    Raises:
        ConflictError: A project would start to use a volume of another owner.
    """
    declared = {*map(normpath, entry.options.shared_volume)}
    former = renaming.get_former_name(entry)
    for source, is_writable in entry.volumes.items():
        if source in declared:
            continue
        before = previous.volumes if previous else {}
        is_new = source not in before or (is_writable and not before[source])
        others = [other for other in writers.get(source, ()) if other.name != entry.name]
        owner = owners.get(source, entry.project)
        moves_with_service = previous is not None and previous.project == owner and not is_new
        if former is not None and former.project == owner:
            # The volume follows a renamed project, once no service of the old one writes to it.
            moves_with_service |= all(other.project != owner for other in others)
        remedy = f'to share the data, add shared-volume = "{source}"'
        if owner != entry.project and not moves_with_service:
            message = f"the volume {source} belongs to {describe_owner(owner)}; choose another name; {remedy}"
            if owner and not others:
                key = renaming.format_key(entry, FormerName(owner, "SERVICE"))
                message += f"; if you have renamed that project, add {key}"
            if is_new and entry.project:
                raise ConflictError(
                    f"volume of the service {entry.name}: {message}", code=ErrorCode.VOLUME_IN_USE
                )
            yield Finding(Kind.SHARES_DATA, entry.name, message)
        elif is_new and is_writable:
            yield from _check_second_writer(entry.name, source, others, dropped, remedy)


def _check_second_writer(
    name: str, source: str, others: Sequence[ServiceEntry], dropped: Collection[str], sharing_advice: str
) -> Iterator[Finding]:
    """Yield a question if another service of the same owner writes to a volume, and has not shared it."""
    remedies = ["if this service needs data of its own, give its volume another name", sharing_advice]
    if former := next((other.name for other in others if other.name in dropped), None):
        remedies = [Message("if you have renamed that service, first run: ", Command("down", [former]))]

    unshared = (other.name for other in others if source not in map(normpath, other.options.shared_volume))
    if other := former or next(unshared, None):
        text = (
            f"the service {other} also writes to the volume {source}; two database servers would corrupt it"
        )
        yield Finding(Kind.SHARES_DATA, name, text, remedies, cost="data")


def _reject_shared_seeding(name: str, data: ServiceData, services: Sequence[ServiceEntry]) -> None:
    """Raise `ConflictError` if another service mounts a volume that is to start with this one's files.

    The services deploy at the same time. If the other one created the volume first, it would hide the files.
    """
    for volume in data.to_seed:
        for other in services:
            if other.name != name and volume in other.volumes:
                raise ConflictError(
                    f"the new volume {volume} cannot start with the files of {name} while {other.name} "
                    f"mounts it too; deploy it for {name} alone first, and then add it to {other.name}",
                    code=ErrorCode.VOLUME_IN_USE,
                )
