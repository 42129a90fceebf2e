"""Asks before two versions run at once with a persistent file that the program saves by a rename. No I/O.

Such a save replaces the link in one version's folder. The other version does not see it, so whichever saves
last discards the other's changes.
"""

from collections.abc import Iterator

from loadbalancer.api.advice import cite_page
from loadbalancer.api.findings import Finding, Kind
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.platform.deploy.version_folder import needs_rebuild
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.checks.advice import list_paths
from loadbalancer.platform.plan.checks.persistent_paths import changes_folder
from loadbalancer.platform.plan.checks.writers import count_replicas
from loadbalancer.platform.plan.facts import RunningService, Switch

_REMEDY = (
    "to avoid that, move the file into a persistent directory, as "
    f"{cite_page('docs/guides/data.md#files-that-are-saved-by-a-rename')} shows"
)


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    service, data, new = plan.facts.running.get(edit.name), plan.facts.data[edit.name], edit.new_spec
    if service is None or new is None or not changes_folder(edit.entry, data.running, new):
        return

    options = edit.entry.options
    processes = max(len(new.process_types), sum(count_replicas(edit).values()))
    starts_early = (
        processes > 1 or options.start_first_types or _has_release(service, options.release_command)
    )
    if _may_overlap(service, starts_early=bool(starts_early)):
        yield from _describe(edit.name, data.own)


def check_switches(plan: ChangePlan) -> Iterator[Finding]:
    for switch in plan.facts.switches:
        yield from _check_switch(switch, has_before=plan.request.has_before)


def _check_switch(switch: Switch, *, has_before: bool) -> Iterator[Finding]:
    service, old, new = switch.service, switch.running.spec, switch.target.spec
    options = service.config.operation

    # A rollback runs no command.
    is_deployment = not switch.is_rollback
    is_rebuilt = is_deployment and needs_rebuild(old, new, options.build_command or "")
    has_command = is_deployment and (has_before or _has_release(service, options.release_command))
    if old.files == new.files and not is_rebuilt:
        return

    starts_early = len(new.process_types) > 1 or service.replica_set.options.start_first or has_command
    if _may_overlap(service, starts_early=bool(starts_early)):
        yield from _describe(switch.name, switch.folder)


def _has_release(service: RunningService, configured: str | None) -> bool:
    # The new version's Procfile has not been read yet, so the running one's stands for it.
    return bool(configured or service.spec.release_command)


def _may_overlap(service: RunningService, *, starts_early: bool) -> bool:
    """Return whether a program of the new version may run beside one of the running version.

    Args:
        starts_early: Whether the new version has a program that starts before the only old replica stops.
    """
    # A cron job may start in the old folder after this check, and no deployment waits for a job.
    if service.has_jobs or service.spec.cron:
        return True

    count = sum(replica.should_run for replica in service.replica_set.all_replicas)
    return count > 1 or starts_early


def _describe(name: str, data: FolderData) -> Iterator[Finding]:
    risk = "while both versions run, one can discard the other's saves"
    if data.saved_by_rename:
        summary = f"the program saves {list_paths(data.saved_by_rename)} by a rename, so {risk}"
        yield Finding(Kind.SPLITS_DATA, name, summary, [_REMEDY], cost="data")

    if data.maybe_saved_by_rename:
        summary = f"if the program saves {list_paths(data.maybe_saved_by_rename)} by a rename, then {risk}"
        remedies = [
            _REMEDY,
            "if the program writes the file in place, nothing is lost; you are asked only once",
        ]
        yield Finding(Kind.SPLITS_DATA, name, summary, remedies, cost="data")
