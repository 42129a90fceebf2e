"""The list of the checks of a plan, and the function that runs them. No I/O."""

from collections.abc import Callable, Generator, Iterable, Mapping
from dataclasses import replace

from loadbalancer.api.destinations import add_destination
from loadbalancer.api.findings import Finding
from loadbalancer.platform.plan.change import ChangePlan, Edit, Removal, Trigger
from loadbalancer.platform.plan.checks import (
    access,
    folders,
    open_services,
    options,
    persistent_paths,
    renaming,
    replicas,
    route_tables,
    sites,
    split_saves,
    versions,
    volumes,
    writers,
)
from loadbalancer.platform.plan.facts import Facts, Switch

_Check = Callable[[ChangePlan], Iterable[Iterable[Finding]]]
"""Yields its findings in parts, between which the event loop may run."""


def _once(check: Callable[[ChangePlan], Iterable[Finding]]) -> _Check:
    return lambda plan: [check(plan)]


def _each_edit(check: Callable[[ChangePlan, Edit], Iterable[Finding]]) -> _Check:
    return lambda plan: (check(plan, edit) for edit in plan.edits)


def _each_removal(check: Callable[[ChangePlan, Removal], Iterable[Finding]]) -> _Check:
    return lambda plan: (check(plan, removal) for removal in plan.removals)


def _each_switch(check: Callable[[Switch], Iterable[Finding]]) -> _Check:
    return lambda plan: map(check, plan.facts.switches)


_ALL = {*Trigger}
_SENT_FILE = {Trigger.APPLY, Trigger.UP}
_FILE = _SENT_FILE | {Trigger.RELOAD}
_AFTER_START = _ALL - {Trigger.START}

CHECKS: tuple[tuple[_Check, set[Trigger]], ...] = (
    (_once(open_services.check_plan), _ALL),
    (_each_edit(options.refuse_new_comments), _SENT_FILE),
    # What an edit does to declared data
    (_each_edit(volumes.check_sharing), _FILE),
    (_each_edit(volumes.check_seeding), _ALL),
    (_each_edit(persistent_paths.check_edit), _ALL),
    (_each_edit(renaming.check_edit), _ALL),
    (_each_edit(volumes.check_edit), _ALL),
    (_each_edit(volumes.check_returning_service), _ALL),
    # How it takes effect
    (_each_edit(versions.check_replica_switch), _FILE),
    (_once(options.check_private_extensions), _ALL),
    (_each_edit(options.check_weights), _FILE),
    (_each_edit(options.check_postponed_commands), _FILE),
    (_each_edit(versions.check_project_edit), {Trigger.UP}),
    # Removed services
    (_each_removal(persistent_paths.check_removal), _AFTER_START),
    (_each_removal(options.check_manual_settings), _AFTER_START),
    (_once(persistent_paths.check_services_left_removed), {Trigger.UP}),
    # What visitors notice. After `down`, it is no surprise that a site is gone, but it is that a path opens.
    (_once(sites.check_plan), _FILE | {Trigger.START}),
    (_once(access.check_plan), _ALL),
    (_once(route_tables.check_plan), _AFTER_START),
    (_once(options.check_file), _SENT_FILE),
    (_each_edit(access.check_edit), _ALL),
    # The replicas that a change replaces, removes or adds
    (_once(replicas.check_written_files), _ALL),
    (_each_edit(writers.check_edit), _ALL),
    (_each_edit(writers.check_new_types), _ALL),
    (_each_edit(split_saves.check_edit), _ALL),
    (_each_edit(replicas.check_edit), _ALL),
    (_once(writers.check_scaling), _ALL),
    (_once(writers.check_second_process), _ALL),
    # Another version without an edit
    (_each_switch(writers.refuse_rollback), {Trigger.ROLLBACK}),
    (_each_switch(volumes.refuse_rollback), {Trigger.ROLLBACK}),
    (_each_switch(volumes.check_switch), _ALL),
    (_each_switch(folders.check_switch), _ALL),
    (_once(split_saves.check_switches), _ALL),
    (_each_switch(replicas.check_switch), _ALL),
    (_each_switch(writers.check_deployed_types), {Trigger.DEPLOY}),
    (_once(access.check_deployment), {Trigger.DEPLOY}),
    (_each_switch(access.check_rollback), {Trigger.ROLLBACK}),
    (_each_switch(writers.check_rollback), {Trigger.ROLLBACK}),
    (_each_switch(versions.check_web_rollback), {Trigger.ROLLBACK}),
    (_each_switch(versions.check_database_downgrade), {Trigger.ROLLBACK}),
)
"""Each check, with the ways of changing a service for which it runs. Users see the findings in this order."""


def check_plan(plan: ChangePlan, facts: Facts) -> Generator[None, None, ChangePlan]:
    """Return `plan` with its findings, yielding after each step so that the event loop can run.

    Raises:
        ConflictError: A service would take a volume or data that it must not have, or be left open.
        BadRequestError: A stored command would lose arguments.
    """
    plan = replace(plan, facts=facts)
    findings: list[Finding] = []

    for check, triggers in CHECKS:
        if plan.request.trigger in triggers:
            for part in check(plan):
                findings += part
                yield

    destinations = plan.state.destinations if findings else {}
    return replace(plan, findings=[_name_destination(finding, destinations) for finding in findings])


def _name_destination(finding: Finding, destinations: Mapping[str, str]) -> Finding:
    destination = destinations.get(finding.service or "")
    return replace(finding, remedies=[add_destination(remedy, destination) for remedy in finding.remedies])
