"""A server that only plans. It uses the real loaders and the real plan, and every change succeeds at once.

That takes milliseconds, so a test can try thousands of edits on either backend.
"""

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeVar

from loadbalancer.api.findings import to_notes
from loadbalancer.api.plan import PlanNote
from loadbalancer.cli.follow.change_progress import describe_edit
from loadbalancer.config.loader.project_tables import ProjectRequest, load_project
from loadbalancer.config.loader.sources import check_services, load_configuration
from loadbalancer.config.notices import to_plan_note
from loadbalancer.config.procfile import apply_procfile, parse_procfile
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.config.services import ServiceSettings, list_declining_web
from loadbalancer.config.settings import Settings
from loadbalancer.fleet.state.replicas import MemberEntry
from loadbalancer.platform.plan.change import ChangeRequest, ObservedService, Trigger
from loadbalancer.platform.plan.change_plan import plan_change
from loadbalancer.platform.plan.checks.checklist import check_plan
from loadbalancer.platform.plan.effects import ServingService
from loadbalancer.platform.plan.facts import Facts, ServiceData
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.reconfiguration import plan_deployment
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from loadbalancer.platform.state.version_settings import VersionSettings

T = TypeVar("T")

PROCFILE = "web: python3 app.py\nworker: python3 worker.py\n"
"""What every version finds in its Procfile."""


class Outcome(NamedTuple):
    """The server after a change, the notes of its plan, and the edits as a command prints them."""

    server: "PlannedServer"
    notes: list[PlanNote]
    edits: list[str]


@dataclass(frozen=True)
class PlannedServer:
    backend: str
    entries: Sequence[ServiceEntry] = ()
    fleets: Mapping[str, DesiredService] = field(default_factory=dict)

    def get_spec(self, name: str) -> ServiceSpec:
        return self.fleets[name].get_version(1).spec

    def up(self, services: Mapping[str, Any], notices: Sequence[str] = ()) -> Outcome:
        """Deploy the `services` of a `ProjectRequest`, and remove the project's others as `down` would."""
        request = ProjectRequest.model_validate({"services": services, "names": [*services]})
        loaded = _finish(load_project(request, Settings.model_validate({"backend": self.backend})))
        check_services(loaded.services)

        built = [name for name, sent in request.services.items() if sent.source == "build"]
        dropped = [entry.name for entry in self.entries if entry.name not in services]
        change = ChangeRequest(Trigger.UP, project="shop", removed=dropped, force=True, built=built)
        return self._change(loaded.services, change, [*map(to_plan_note, (*loaded.notices, *notices))])

    def apply(self, table: Mapping[str, Any]) -> Outcome:
        configuration = load_configuration({"backend": self.backend}, None, {}, table=table)
        configuration.reject_warnings()
        services = [service for service in configuration.services if service.has_replicas]
        return self._change(services, ChangeRequest(Trigger.APPLY), configuration.list_notes())

    def scale_to_zero(self, name: str) -> "PlannedServer":
        stopped = self.fleets[name].model_copy(update={"members": ()})
        return replace(self, fleets={**self.fleets, name: stopped})

    def _change(
        self, services: Sequence[ServiceSettings], request: ChangeRequest, notes: list[PlanNote]
    ) -> Outcome:
        specs = {service.name: service.settings.service_spec() for service in services}
        entries = [
            ServiceEntry.from_service(service).model_copy(update={"project": request.project})
            for service in services
        ]
        request = replace(request, services=entries, specs=specs, declining_web=list_declining_web(services))

        active = index_by_name(self.entries)
        state = DesiredServiceList(wanted=tuple(self.entries), services=tuple(self.entries))
        observed = {name: ObservedService(fleet, is_settled=True) for name, fleet in self.fleets.items()}
        data = {name: ServiceData(active=active.get(name)) for name in specs}
        serving = {
            name: ServingService.from_state(active[name], fleet) for name, fleet in self.fleets.items()
        }
        plan = _finish(plan_change(state, request, observed, serving))
        plan = _finish(check_plan(plan, Facts(data)))

        fleets = {entry.name: self._deploy(entry, specs[entry.name], request.force) for entry in entries}
        edits = [describe_edit(edit) for change in plan.changes for edit in change.get("edits", ())]
        return Outcome(
            PlannedServer(self.backend, entries, fleets), [*to_notes(plan.findings), *notes], edits
        )

    def _deploy(self, entry: ServiceEntry, spec: ServiceSpec, force: bool) -> DesiredService:
        config = entry.to_config(spec)
        running = spec
        if (fleet := self.fleets.get(entry.name)) is not None:
            planned = plan_deployment(fleet, replace(entry.to_request(spec), force=force))
            running = planned.version.spec if planned else self.get_spec(entry.name)
        if running.procfile:
            running = apply_procfile(running, parse_procfile(PROCFILE.encode()))

        return DesiredService(
            versions=(ServiceVersion(spec=running),),
            current=1,
            served={1: None},
            members=(MemberEntry(hostname=f"{entry.name}-1", number=1, version=1),)
            if running.has_web
            else (),
            applied_replicas=int(running.has_web),
            config=config,
            settings={1: VersionSettings(effective=config.settings)},
        )


def _finish(steps: Generator[None, None, T]) -> T:
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: T = stop.value
        return result
