"""Turns the stored state and a change request into a plan. No I/O.

A dry run returns the plan. A real run also stores the plan's wanted services. Each fleet then derives its new
version with the function that the plan has used, `reconfiguration.plan_deployment`.

The planned version itself is not stored. A migration or a restart can come between the two steps, and the
version must build on whatever serves by then.
"""

from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from loadbalancer.api.commands import Command
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import Action, KeyEdit, NoteCode, PlanNote, ServiceChange, list_details, list_keys
from loadbalancer.api.problems import Problem, Remedy
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.config.request_settings import RequestSettings
from loadbalancer.config.service_spec import WEB, ServiceSpec, get_spec
from loadbalancer.config.values.types import parse_weights
from loadbalancer.errors import ConflictError
from loadbalancer.platform.plan import projects
from loadbalancer.platform.plan.checks import persistent_paths as data_notes
from loadbalancer.platform.plan.checks import volumes as volume_notes
from loadbalancer.platform.plan.checks.route_tables import check_route_tables
from loadbalancer.platform.plan.checks.sites import list_effect_notes
from loadbalancer.platform.plan.desired_state import DesiredServices, ServiceEntry, index_by_name
from loadbalancer.platform.plan.effects import ServiceState, compare_services
from loadbalancer.platform.plan.key_edits import KeyValues, list_key_edits
from loadbalancer.platform.plan.service_data import ServiceData
from loadbalancer.platform.state.config_merge import collect_masks, diff_fields, mask_fields
from loadbalancer.platform.state.desired import DesiredFleet
from loadbalancer.platform.state.reconfiguration import (
    ServiceChangeRequest,
    list_operation_keys,
    plan_deployment,
)
from loadbalancer.platform.state.shared_replicas import restarts_replicas
from loadbalancer.platform.state.version_plan import VersionPlan

_COMMAND_OCCASIONS = {
    "build_command": "the next version that has new code",
    "release_command": "the next version that replaces the replicas",
}
"""When each command of a deployment runs. An edit of the command alone creates no such version."""


@dataclass(frozen=True, slots=True)
class ProjectChangeRequest:
    """What `serve`, `apply`, `up` or `down` asks for.

    Args:
        services: The services to add or update.
        specs: The configured spec of each of them, by name.
        project: The project that asks. If it is empty, `services` replace the server's own configuration.
        removed: The names of the project's services to remove.
        force: Whether to undo what `deploy` and `rollback` have changed.
        names: All services in the project's file, including those that the request leaves alone.
        declining_web: The names of the `services` whose table says `web = false`.
        built: The names of those whose image `up` builds.
    """

    services: Sequence[ServiceEntry] = ()
    specs: Mapping[str, ServiceSpec] = field(default_factory=dict)
    project: str = ""
    removed: Collection[str] = ()
    force: bool = False
    names: Collection[str] = ()
    declining_web: Collection[str] = ()
    built: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class ObservedService:
    """What a plan needs to know about an existing service.

    Args:
        desired: The stored state of its fleet, or None until the service has a version.
        is_settled: Whether its last change is done or aborted.
        runs_sample: Whether it runs the sample program.
        has_other_code: The result of `VersionHistory.has_other_code`, if the request is forced.
        image: The image to which the requested tag points, if it was looked up.
    """

    desired: DesiredFleet | None = None
    is_settled: bool = False
    runs_sample: bool = False
    has_other_code: bool = False
    image: ImageRecord | None = None


@dataclass(frozen=True, slots=True)
class ChangePlan:
    """The effects of a request.

    Args:
        wanted: All services afterwards, including those of other owners.
        uploads: The services whose code must be uploaded before the plan can be carried out.
        replaced: The planned spec of each service whose replicas are replaced, by name.
    """

    wanted: Sequence[ServiceEntry]
    changes: list[ServiceChange]
    notes: list[PlanNote]
    uploads: list[str]
    replaced: Mapping[str, ServiceSpec]

    @property
    def changed_services(self) -> list[str]:
        return [change["service"] for change in self.changes]


def plan_change(
    state: DesiredServices,
    observed: Mapping[str, ObservedService],
    request: ProjectChangeRequest,
    data: Mapping[str, ServiceData],
    serving: Mapping[str, ServiceState] | None = None,
) -> Generator[None, None, ChangePlan]:
    """Return the plan of `request`, yielding after each service so that the event loop can run.

    Args:
        serving: All services as they serve now. If it is given, the notes say what visitors will notice.

    Raises:
        LoadBalancerError: A service or a route belongs to another owner, or the project has moved.
    """
    wanted = _plan_services(state, observed, request)
    planner = _ServicePlanner(state, request, wanted, data)
    after = index_by_name(wanted)

    for name, entry in (index_by_name(state.services) | after).items():
        service = observed.get(name, ObservedService())
        if name not in after:
            planner.plan_removal(entry, service)
        elif name in request.specs:
            planner.check_volumes(entry)
            if service.desired is None:
                planner.plan_addition(entry, service)
            else:
                planner.plan_update(entry, service, service.desired)
        yield

    if request.project and any(
        change["action"] == "add" or change["creates_version"] for change in planner.changes
    ):
        # `up NAME` sends only some of the project's services.
        members = {entry.name for entry in (*state.wanted, *wanted) if entry.project == request.project}
        _reject_moved_project(observed, members)

    planner.notes += data_notes.check_services_left_removed(state, request.project, wanted)

    if serving is not None:
        planner.check_effects(serving)

    uploads = [name for name, spec in request.specs.items() if spec.awaits_upload]
    return ChangePlan(wanted, planner.changes, planner.notes, uploads, planner.replaced)


def _reject_moved_project(observed: Mapping[str, ObservedService], members: Collection[str]) -> None:
    for name, service in observed.items():
        if name in members and service.desired is not None and service.desired.move is not None:
            problem = Problem(
                f"{name} has been stopped for a move",
                "to deploy to the new server, set `server` in the project's file",
                Remedy("to call off the move, run", Command("resume", service=name)),
            )
            raise ConflictError(problem, code=ErrorCode.MAINTENANCE)


class _ServicePlanner:
    """Collects the changes and the notes of a plan, one service after the other."""

    def __init__(
        self,
        state: DesiredServices,
        request: ProjectChangeRequest,
        wanted: Sequence[ServiceEntry],
        data: Mapping[str, ServiceData],
    ) -> None:
        self._state = state
        self._request = request
        self._wanted = wanted
        self._data = data

        self._active = index_by_name(state.services)
        self._previous = index_by_name(state.wanted)
        self._writers = volume_notes.index_writers(wanted)
        self._owners = state.find_volume_owners()
        self._dropped = projects.list_dropped(state, request.project, {*request.specs, *request.names})

        self._planned: dict[str, ServiceState] = {}
        """The services that get a new version, as they will serve."""

        self.changes: list[ServiceChange] = []
        self.notes: list[PlanNote] = []
        self.replaced: dict[str, ServiceSpec] = {}

    def plan_removal(self, entry: ServiceEntry, service: ObservedService) -> None:
        name, request = entry.name, self._request

        # A service that an earlier command has removed may still be stopping.
        if name in self._previous or name in request.removed or not (request.project or entry.project):
            self.changes.append(_make_change(name, "remove"))

        if name in self._data:
            self.notes += data_notes.check_removed_service(name, self._data[name].own)
        if name in self._previous:
            self.notes += data_notes.check_later_backups(entry, self._wanted)

        if service.desired is not None and (settings := _list_manual_settings(service.desired)):
            # The client joins the services that have the same note, so the text must also fit several.
            command = "up" if entry.project else "apply"
            message = (
                f"the removal also ends {' and '.join(settings)}, so the next `{command}` starts what the "
                "file says"
            )
            self.notes.append(PlanNote(service=name, code="notice", message=message))

    def check_volumes(self, entry: ServiceEntry) -> None:
        """Check the volumes that a service shares with others."""
        name = entry.name
        volume_notes.reject_shared_seeding(name, self._data[name], self._wanted)
        self.notes += volume_notes.check_shared_volumes(
            entry, self._previous.get(name), self._writers, self._owners, self._dropped
        )

    def plan_addition(self, entry: ServiceEntry, service: ObservedService) -> None:
        name = entry.name
        spec = self._request.specs[name]
        self.notes += data_notes.check_service_data(self._state, entry, spec, self._data[name])
        self.changes.append(_make_change(name, "add", self._list_edited_keys(entry, service)))
        self._record_version(entry, spec)

    def plan_update(self, entry: ServiceEntry, service: ObservedService, desired: DesiredFleet) -> None:
        """Plan the change of a service that has a version. Its stored state is `desired`."""
        name = entry.name
        spec = self._request.specs[name]
        config = replace(
            entry.to_request(spec, entry.to_config()),
            force=self._request.force,
            has_other_code=service.has_other_code,
        )

        planned = plan_deployment(desired, config)
        planned_spec = planned.version.spec if planned else None
        self.notes += data_notes.check_service_data(self._state, entry, planned_spec, self._data[name])
        if planned is not None:
            self._check_new_version(entry, desired, planned)
        if not spec.upstream:  # The names of external servers are checked with the file.
            self._check_weight_names(entry, desired)

        keys = self._list_edited_keys(entry, service)
        if service.is_settled:
            reverted = _list_reverted_keys(desired, config)
            keys = [key for key in keys if key not in reverted]

        change = _describe_update(name, keys, planned, get_spec(desired.expected_version))
        if change["keys"]:
            if edits := self._list_key_edits(change, entry, service, desired, planned):
                change["edits"] = edits
            self.changes.append(change)

        if planned is not None:
            # After a rollback, `apply` brings only the edited routes, and not all that the file names.
            self._record_version(entry.model_copy(update=planned.settings.route_fields), planned.version.spec)
        elif desired.is_removed:
            self._record_version(entry, spec)

        if name not in self.replaced:
            self.notes += _check_postponed_commands(entry, keys)
        if self._request.project:
            found = _list_notes(change, entry, spec, self._previous.get(name), desired, service.image)
            self.notes += [PlanNote(service=name, code=code, message=message) for code, message in found]

    def check_effects(self, serving: Mapping[str, ServiceState]) -> None:
        """Add the notes about what visitors will notice, once all services have been planned."""
        # The other services count as they run, because what is wanted of them may have failed.
        removed = {change["service"] for change in self.changes if change["action"] == "remove"}
        after = {name: state for name, state in serving.items() if name not in removed} | self._planned
        self.notes += list_effect_notes(compare_services(serving, after))

        old, new = ([state.entry for state in states.values()] for states in (serving, after))
        self.notes += check_route_tables(old, new, self._request.specs.keys())

    def _record_version(self, entry: ServiceEntry, spec: ServiceSpec) -> None:
        name, request = entry.name, self._request
        self._planned[name] = ServiceState(
            entry, spec, declines_web=name in request.declining_web, is_built=name in request.built
        )

    def _list_key_edits(
        self,
        change: ServiceChange,
        entry: ServiceEntry,
        service: ObservedService,
        desired: DesiredFleet,
        planned: VersionPlan | None,
    ) -> list[KeyEdit]:
        running = desired.expected_version
        settings = desired.get_settings(running.number) if running else RequestSettings()
        before = KeyValues(self._find_former_entry(entry, service) or entry, get_spec(running), settings)

        after = before._replace(entry=entry)
        if planned is not None:
            after = KeyValues(entry, planned.version.spec, planned.settings)
        return list_key_edits(list_details(change), before, after)

    def _check_weight_names(self, entry: ServiceEntry, desired: DesiredFleet) -> None:
        """Add a note if `weights` names a replica that the service lacks, as happens after scaling."""
        hostnames = [member.hostname for member in desired.members]
        unknown = [name for name in parse_weights(entry.options.get("weights", "")) if name not in hostnames]
        if not (hostnames and unknown):
            return

        message = (
            f"the weight of {', '.join(unknown)} has no effect while there is no such replica; "
            f"the replicas are {', '.join(hostnames)}"
        )
        self.notes.append(PlanNote(service=entry.name, code="notice", message=message))

    def _check_new_version(self, entry: ServiceEntry, desired: DesiredFleet, planned: VersionPlan) -> None:
        """Record what a new version does to the volumes and the replicas of the running one."""
        name = entry.name
        running = desired.expected_version
        if running is None:
            return

        has_same_owner = self._previous.get(name, entry).project == entry.project
        configured = desired.expected_spec if has_same_owner else None

        # `apply` changes only what was edited, or what --force asks for. A Compose project gets this plan
        # after its other services have changed, which is too late for a question.
        if not self._request.project or self._request.specs[name].container_template is not None:
            configured = running.spec
        self.notes += volume_notes.check_detached_volumes(
            name, running.spec, planned.version.spec, configured
        )

        if _has_new_code(running.spec, planned):
            self.replaced[name] = planned.version.spec
        if _needs_switch(desired, planned):
            message = _describe_switch(planned)
            self.notes.append(PlanNote(service=name, code="switches_replicas", message=message))

    def _list_edited_keys(self, entry: ServiceEntry, service: ObservedService) -> list[str]:
        before = self._find_former_entry(entry, service)
        return before.diff(entry) if before else []

    def _find_former_entry(self, entry: ServiceEntry, service: ObservedService) -> ServiceEntry | None:
        # What a settled service still lacks, because a user has rolled it back, is not something that this
        # request changes.
        return (self._previous if service.is_settled else self._active).get(entry.name)


def _list_manual_settings(desired: DesiredFleet) -> list[str]:
    """Describe what commands have set for a service, and what `DesiredFleet.retire` discards."""
    settings = []
    if desired.maintenance:
        settings.append("the stop for the move" if desired.move else "maintenance mode")

    # The members of external servers come from `upstream`, and have no configured count.
    counts = dict(desired.worker_counts)
    if desired.applied_replicas or not any(version.spec.upstream for version in desired.versions):
        counts = {WEB: len(desired.members), **counts}

    # A type that only a Procfile names has one replica.
    configured = {WEB: desired.applied_replicas, **desired.applied_worker_counts}
    if scaled := [f"{name}={count}" for name, count in counts.items() if count != configured.get(name, 1)]:
        settings.append(f"the scaling to {', '.join(scaled)}")
    return settings


def list_edits(before: Sequence[ServiceEntry], after: Sequence[ServiceEntry]) -> list[ServiceChange]:
    """Return how two configurations differ, regardless of what runs."""
    old = index_by_name(before)
    new = index_by_name(after)
    changes = []
    for name in old | new:
        if name not in old or name not in new:
            changes.append(_make_change(name, "remove" if name in old else "add"))
        elif keys := old[name].diff(new[name]):
            changes.append(_make_change(name, "update", keys))
    return changes


def _plan_services(
    state: DesiredServices, observed: Mapping[str, ObservedService], request: ProjectChangeRequest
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


def _list_reverted_keys(desired: DesiredFleet, request: ServiceChangeRequest) -> set[str]:
    """Return the keys in which the file only catches up with a rollback, as after `git revert`."""
    version = desired.current_version
    if not desired.is_rolled_back or version is None or desired.applied is None or desired.config is None:
        return set()

    settings = desired.get_settings(version.number)
    differed = diff_fields(version.spec, desired.applied) + settings.diff(desired.config.settings)
    differs = diff_fields(version.spec, request.spec) + settings.diff(request.config.settings)
    return set(list_keys(differed)) - set(list_keys(differs + list_operation_keys(desired, request)))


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


def _needs_switch(desired: DesiredFleet, plan: VersionPlan) -> bool:
    """Return whether a version replaces running web replicas that have other request settings."""
    base = desired.expected_version
    if base is None or not desired.members or plan.version.spec.upstream or not plan.version.spec.has_web:
        return False
    return _has_new_code(base.spec, plan) and bool(desired.get_settings(base.number).diff(plan.settings))


def _has_new_code(base: ServiceSpec, plan: VersionPlan) -> bool:
    return "code" in plan.fields or "image" in plan.fields or restarts_replicas(base, plan.version.spec)


def _describe_switch(plan: VersionPlan) -> str:
    problem = "the new replicas need other request settings than the old ones, so all are replaced at once"
    if plan.version.spec.update_order == "stop-first":
        return f"{problem}, and requests wait meanwhile"
    return f"{problem}, and twice as many run meanwhile"


def _check_postponed_commands(entry: ServiceEntry, edited: Collection[str]) -> Iterator[PlanNote]:
    """Yield a note for each edited command of a deployment, given that the change replaces no replica."""
    for field_name, occasion in _COMMAND_OCCASIONS.items():
        key = field_name.replace("_", "-")
        if key in edited and entry.options.get(field_name):
            message = f"this change does not run {key}; it first runs with {occasion}"
            yield PlanNote(service=entry.name, code="notice", message=message)


def _list_notes(
    change: ServiceChange,
    entry: ServiceEntry,
    spec: ServiceSpec,
    previous: ServiceEntry | None,
    desired: DesiredFleet,
    image: ImageRecord | None,
) -> Iterator[tuple[NoteCode, str]]:
    if change["creates_version"]:
        if number := projects.find_redeployed(desired, spec, image):
            yield "redeploys_rollback", f"this deploys again what was rolled back in version {number}"
    elif desired.in_progress is None and _edits_operation(desired, entry):
        yield "no_version", "this change creates no version, so `rollback` will not undo it"
    if previous is not None and not previous.project:
        yield "changes_owner", "moves from the server's own configuration to this project"
    if kept := projects.list_kept_variables(desired, dict(spec.env)):
        masks = collect_masks(get_spec(desired.expected_version))
        names = ", ".join(masks.get(name, name) for name in kept)
        yield "keeps_variables", f"keeps the variables that deploy has set: {names}"


def _edits_operation(desired: DesiredFleet, entry: ServiceEntry) -> bool:
    return desired.config is not None and bool(desired.config.diff_operation(entry.to_config()))
