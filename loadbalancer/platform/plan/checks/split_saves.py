"""Asks before two versions run at once with a persistent file that the program saves by a rename. No I/O.

Such a save replaces the link in one version's folder. The other version does not see it, so whichever saves
last discards the other's changes.
"""

from collections.abc import Iterator, Sequence

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.platform.plan.change import ChangePlan, Edit
from loadbalancer.platform.plan.checks.advice import list_paths
from loadbalancer.platform.plan.checks.persistent_paths import gets_new_folder
from loadbalancer.platform.plan.checks.writers import count_replicas
from loadbalancer.platform.plan.facts import RunningService, Switch

_REMEDIES = (
    "to avoid that for good, make the program keep it in a directory such as `data/`, and persist that",
    "a single replica that stops first is also safe, without a worker, a job or release-command",
)


def check_edit(plan: ChangePlan, edit: Edit) -> Iterator[Finding]:
    service, data, new = plan.facts.running.get(edit.name), plan.facts.data[edit.name], edit.new_spec
    if service is None or new is None or not gets_new_folder(edit.entry, data.running, new):
        return

    options = edit.entry.options
    has_more = len(new.process_types) > 1 or sum(count_replicas(edit).values()) > 1
    starts_early = has_more or options.start_first_types or _has_release(service, options.release_command)
    if _may_overlap(service, starts_early=bool(starts_early)):
        yield from _describe(edit.name, data.own.saved_by_rename)


def check_switch(switch: Switch) -> Iterator[Finding]:
    service = switch.service
    if switch.running.spec.files == switch.target.spec.files:
        return

    has_more = len(switch.target.spec.process_types) > 1
    has_release = not switch.is_rollback and _has_release(service, service.config.operation.release_command)
    starts_early = has_more or service.replica_set.options.start_first or has_release
    if _may_overlap(service, starts_early=bool(starts_early)):
        yield from _describe(switch.name, switch.folder.saved_by_rename)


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
    return count > 1 or (count == 1 and starts_early)


def _describe(name: str, paths: Sequence[str]) -> Iterator[Finding]:
    if paths:
        summary = (
            f"the program saves {list_paths(paths)} by a rename, so while both versions run, one can "
            "discard the other's saves"
        )
        yield Finding(Kind.SPLITS_DATA, name, summary, _REMEDIES, cost="data")
