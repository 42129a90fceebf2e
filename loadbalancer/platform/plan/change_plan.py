"""Turns the stored state and a change request into a plan. No I/O.

Every way to change a service has its plan made here, and `checks` then adds the findings.

A dry run returns the plan. A real run also stores the plan's wanted services. Each pool then derives its new
version with the function that the plan has used, `reconfiguration.plan_deployment`.

The planned version itself is not stored. A migration or a restart can come between the two steps, and the
version must build on whatever serves by then.
"""

from collections.abc import Collection, Generator, Mapping, Sequence
from dataclasses import replace

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import Action, KeyEdit, ServiceChange, list_details, list_keys
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.diff import diff, diff_part
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import ServiceSpec, get_spec
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan import projects
from loadbalancer.platform.plan.change import ChangePlan, ChangeRequest, Edit, ObservedService, Removal
from loadbalancer.platform.plan.effects import ServingService
from loadbalancer.platform.plan.key_edits import KeyValues, list_key_edits
from loadbalancer.platform.state.config_merge import mask_fields
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.reconfiguration import (
    ServiceChangeRequest,
    list_operation_keys,
    plan_deployment,
)
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from loadbalancer.platform.state.shared_replicas import restarts_replicas
from loadbalancer.platform.state.version_plan import VersionPlan


def plan_change(
    state: DesiredServiceList,
    request: ChangeRequest,
    observed: Mapping[str, ObservedService],
    serving: Mapping[str, ServingService],
) -> Generator[None, None, ChangePlan]:
    """Return the plan of `request`, yielding after each service so that the event loop can run.

    Args:
        observed: The existing services that the request concerns.
        serving: All services as they serve now.

    Raises:
        LoadBalancerError: A service or a route belongs to another owner, or the project has moved.
    """
    if not request.trigger.edits_configuration:
        after = _switch_versions(request, serving)
        return ChangePlan(request=request, state=state, wanted=state.wanted, before=serving, after=after)

    wanted = _plan_services(state, observed, request)
    active, previous, entries = map(index_by_name, (state.services, state.wanted, wanted))
    edits, removals, changes = [], [], []

    # The other services count as they run, because what is wanted of them may have failed.
    after = dict(serving)

    for name, entry in (active | entries).items():
        service = observed.get(name, ObservedService())
        if name not in entries:
            removals.append(Removal(entry, service.desired, was_wanted=name in previous))

            # A service that an earlier command has removed may still be stopping.
            if name in previous or name in request.removed or not (request.project or entry.project):
                changes.append(_make_change(name, "remove"))
                after.pop(name, None)
        elif name in request.specs:
            # What a settled service still lacks, because a user has rolled it back, is not something that
            # this request changes.
            former = (previous if service.is_settled else active).get(name)
            edit = _plan_edit(request, entry, service, previous.get(name), former)

            edits.append(edit)
            changes += [edit.change] if edit.change else []
            if (result := _predict_state(request, edit, serving.get(name))) is not None:
                after[name] = result
        yield

    if request.project and any(change["creates_version"] for change in changes):
        # `up NAME` sends only some of the project's services.
        members = {entry.name for entry in (*state.wanted, *wanted) if entry.project == request.project}
        _reject_moved_project(observed, members)

    return ChangePlan(
        request=request,
        state=state,
        wanted=wanted,
        before=serving,
        after=after,
        changes=changes,
        edits=edits,
        removals=removals,
    )


def _switch_versions(
    request: ChangeRequest, serving: Mapping[str, ServingService]
) -> dict[str, ServingService]:
    """Return all services as they serve after a `deploy` or a `rollback`."""
    after = {name: service for name, service in serving.items() if name not in request.removed}
    after |= {entry.name: ServingService(entry) for entry in request.services}

    for name, target in request.targets.items():
        if name in after and target.version is not None:
            after[name] = ServingService(after[name].entry, target.version.spec)
    return after


def _plan_edit(
    request: ChangeRequest,
    entry: ServiceEntry,
    service: ObservedService,
    previous: ServiceEntry | None,
    former: ServiceEntry | None,
) -> Edit:
    """Plan what a service does to reach `entry`. Its keys count as edited if they differ from `former`."""
    spec, desired = request.specs[entry.name], service.desired
    keys = [*diff_part(former, entry)] if former else []
    if desired is None:
        return Edit(entry, spec, previous, service, keys, change=_make_change(entry.name, "add", keys))

    config = replace(entry.to_request(spec), force=request.force, has_other_code=service.has_other_code)
    planned, running = plan_deployment(desired, config), desired.expected_version

    if service.is_settled:
        reverted = _list_reverted_keys(desired, config)
        keys = [key for key in keys if key not in reverted]

    change = _describe_update(entry.name, keys, planned, get_spec(running))
    if change["keys"] and (key_edits := _list_key_edits(change, former or entry, entry, desired, planned)):
        change["edits"] = key_edits

    replaces_replicas = planned is not None and running is not None and _has_new_code(running.spec, planned)
    return Edit(
        entry, spec, previous, service, keys, planned, replaces_replicas, change if change["keys"] else None
    )


def _predict_state(request: ChangeRequest, edit: Edit, old: ServingService | None) -> ServingService | None:
    """Return how a service serves after an edit, or None if it stays as `old` describes it."""
    entry, spec, desired = edit.entry, edit.spec, edit.observed.desired

    if edit.version is not None:
        # After a rollback, `apply` brings only the edited routes and controls, and not all of the file's.
        entry, spec = entry.with_request_settings(edit.version.settings), edit.version.version.spec
    elif desired is not None and not desired.is_removed:
        if old is None or edit.change is None:
            return None
        return replace(old, entry=entry.with_request_settings(old.entry.request_settings))

    declines_web, is_built = edit.name in request.declining_web, edit.name in request.built
    return ServingService(entry, spec, declines_web=declines_web, is_built=is_built)


def _list_key_edits(
    change: ServiceChange,
    former: ServiceEntry,
    entry: ServiceEntry,
    desired: DesiredService,
    planned: VersionPlan | None,
) -> list[KeyEdit]:
    running = desired.expected_version
    settings = desired.get_settings(running.number) if running else RequestSettings()
    before = KeyValues(former, get_spec(running), settings)

    after = before._replace(entry=entry)
    if planned is not None:
        after = KeyValues(entry, planned.version.spec, planned.settings)
    return list_key_edits(list_details(change), before, after)


def _reject_moved_project(observed: Mapping[str, ObservedService], members: Collection[str]) -> None:
    for name, service in observed.items():
        if name in members and service.desired is not None and service.desired.move is not None:
            problem = Problem(
                f"{name} has been stopped for a move",
                "to deploy to the new server, set `server` in the project's file",
                Remedy("to call off the move, run", Command("resume", service=name)),
            )
            raise ConflictError(problem, code=ErrorCode.MAINTENANCE)


def list_edits(before: Sequence[ServiceEntry], after: Sequence[ServiceEntry]) -> list[ServiceChange]:
    """Return how two configurations differ, regardless of what runs."""
    old = index_by_name(before)
    new = index_by_name(after)
    changes = []
    for name in old | new:
        if name not in old or name not in new:
            changes.append(_make_change(name, "remove" if name in old else "add"))
        elif keys := [*diff_part(old[name], new[name])]:
            changes.append(_make_change(name, "update", keys))
    return changes


def _plan_services(
    state: DesiredServiceList, observed: Mapping[str, ObservedService], request: ChangeRequest
) -> list[ServiceEntry]:
    if not request.project:
        return projects.replace_own_services(state, request.services)
    if request.removed:
        remaining = projects.remove_from_project(state, request.project, request.removed)
        if not request.services:
            return remaining
        state = state.with_services(remaining, state.given)

    runs_sample = DEFAULT_SERVICE in observed and observed[DEFAULT_SERVICE].runs_sample
    return projects.update_project(state, request.services, runs_sample=runs_sample)


def _make_change(name: str, action: Action, keys: Sequence[str] = ()) -> ServiceChange:
    return ServiceChange(
        service=name, action=action, keys=[*keys], fields=[], creates_version=action == "add"
    )


def _list_reverted_keys(desired: DesiredService, request: ServiceChangeRequest) -> set[str]:
    """Return the keys in which the file only catches up with a rollback, as after `git revert`."""
    version = desired.current_version
    if not desired.is_rolled_back or version is None or desired.config is None:
        return set()

    running = desired.config.with_version(version.spec, desired.get_settings(version.number))
    differed = diff(running, desired.config).version
    differs = [*diff(running, request.config).version, *list_operation_keys(desired, request)]
    return set(list_keys(differed)) - set(list_keys(differs))


def _describe_update(
    name: str, edited: Sequence[str], plan: VersionPlan | None, base: ServiceSpec
) -> ServiceChange:
    fields = []
    if plan is not None:
        fields = mask_fields(plan.fields, base, plan.version.spec)
        # An uploaded image is named after its contents, so it changes together with the code.
        if plan.version.spec.code and {"code", "image"} <= {*fields}:
            fields.remove("image")
    # The same code can be uploaded twice, so only the version says whether it changes.
    keys = list_keys([*(key for key in edited if key != "code"), *fields])
    return ServiceChange(
        service=name, action="update", keys=keys, fields=fields, creates_version=plan is not None
    )


def _has_new_code(base: ServiceSpec, plan: VersionPlan) -> bool:
    return "code" in plan.fields or "image" in plan.fields or restarts_replicas(base, plan.version.spec)
