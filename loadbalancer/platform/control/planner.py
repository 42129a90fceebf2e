"""Collects what a plan and its checks need to know, and calls those two pure functions.

The services are observed before the plan is made. Their folders, volumes and containers are inspected after
that, because only the plan says which of them the change would leave.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import structlog

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.findings import to_notes
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.plan import DATA_NOTE_CODES, format_note
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import ServiceSettings
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.platform.control import container_facts
from loadbalancer.platform.control.data_facts import (
    DataInspector,
    inspect_switch,
    note_folder_data,
    observe_running,
)
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.control.service_manager import ServiceManager
from loadbalancer.platform.plan import projects
from loadbalancer.platform.plan.change import ChangePlan, ChangeRequest, ObservedService, Trigger
from loadbalancer.platform.plan.change_plan import list_edits, plan_change
from loadbalancer.platform.plan.checks.checklist import check_plan
from loadbalancer.platform.plan.effects import ServingService
from loadbalancer.platform.plan.facts import Facts
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from loadbalancer.util.time_slicing import run_in_steps, yield_if_needed

log = structlog.get_logger(__name__)


class Planner:
    """Plans the changes to the services."""

    def __init__(
        self,
        context: BalancerProcessContext,
        manager: ServiceManager,
        make_backend: Callable[[ServiceSettings], FullBackend],
    ) -> None:
        self._context = context
        self._manager = manager
        self._make_backend = make_backend

    async def plan(self, request: ChangeRequest, *, inspects_replicas: bool = True) -> ChangePlan:
        """Return the plan of `request` with its findings. `plan_change` and `check_plan` have the errors.

        Args:
            inspects_replicas: Whether to check the replicas that go. The engine needs a while to list the
                files of a container, so a command does that in only one of its plans.
        """
        observed = {}
        for name, controller in [*self._manager.controllers.items()]:
            is_moved = controller.pool.replica_set.is_moved
            if is_moved or name in request.specs or name in request.removed or name == DEFAULT_SERVICE:
                observed[name] = await _observe(controller, request)
                await yield_if_needed()

        serving = list_serving(self._manager.controllers)
        plan = await run_in_steps(plan_change(self._manager.store.desired, request, observed, serving))
        return await self._check(plan, inspects_replicas=inspects_replicas)

    async def plan_reload(self, wanted: Sequence[ServiceEntry]) -> ChangePlan:
        """Return the plan of a reload that has merged the server's own configuration into `wanted`."""
        context = self._context
        specs = await build_specs(
            entry.build_settings(context.settings) for entry in wanted if not entry.project
        )
        return await self.plan(
            ChangeRequest(Trigger.RELOAD, wanted, specs, declining_web=context.declining_web)
        )

    async def plan_start(
        self,
        stored: DesiredServiceList,
        wanted: Sequence[ServiceEntry],
        load_state: Callable[[str], Awaitable[DesiredService | None]],
    ) -> ChangePlan:
        """Return the plan of a start that has merged the server's own configuration into `wanted`.

        Args:
            load_state: Returns the saved state of the named service, or None if it cannot be read.
        """
        context = self._context
        names = {edit["service"] for edit in list_edits(stored.wanted, wanted)}
        edited = (entry for entry in wanted if entry.name in names)
        specs = await build_specs(entry.build_settings(context.settings) for entry in edited)

        # Reading a saved state takes a while. The default service's tells whether it still runs the sample.
        observed, serving = {}, {}
        for entry in stored.services:
            name = entry.name
            saved = await load_state(name) if name in names or name == DEFAULT_SERVICE else None
            serving[name] = ServingService.from_state(entry, saved)
            if serving[name].spec is not None:
                observed[name] = ObservedService(saved)

        request = ChangeRequest(
            Trigger.START, wanted, specs, names=index_by_name(wanted), declining_web=context.declining_web
        )
        return await self._check(await run_in_steps(plan_change(stored, request, observed, serving)))

    async def _check(self, plan: ChangePlan, *, inspects_replicas: bool = True) -> ChangePlan:
        services = {name: controller.service for name, controller in self._manager.controllers.items()}
        facts = await self._inspect_data(plan, services)
        if inspects_replicas:
            facts = await self._inspect_replicas(plan, services, facts)
        return await run_in_steps(check_plan(plan, facts))

    def _make_closed_backend(self, entry: ServiceEntry) -> FullBackend:
        return self._make_backend(entry.build_settings(self._context.settings))

    async def _inspect_data(self, plan: ChangePlan, services: Mapping[str, Service]) -> Facts:
        request = plan.request
        inspector = DataInspector(plan.state, services, self._context.settings, self._make_closed_backend)
        names = {*request.specs, *request.names}

        data = {
            edit.name: await inspector.inspect(edit.entry, edit.spec.files, names, edit.observed.desired)
            for edit in plan.edits
        }
        for entry, _, _ in plan.removals:
            if entry.name in request.removed:
                data[entry.name] = await inspector.inspect(entry, "", names)

        switches = [
            await inspect_switch(name, services[name], running, version)
            for name, (running, version) in request.targets.items()
            if running and version and name in services
        ]
        return Facts(data, switches)

    async def _inspect_replicas(
        self, plan: ChangePlan, services: Mapping[str, Service], facts: Facts
    ) -> Facts:
        inspections = container_facts.list_inspections(plan, services, self._make_closed_backend)
        containers = await asyncio.gather(*inspections)
        multiplied = await asyncio.gather(
            *container_facts.inspect_multiplied(plan, services, self._make_closed_backend)
        )

        running = {
            name: observe_running(services[name]) for name in plan.request.replicas if name in services
        }
        for edit in plan.edits:
            if edit.change is not None and edit.name in services:
                running[edit.name] = observe_running(services[edit.name])
                await yield_if_needed()

        for name in services.keys() & {*running, *plan.request.targets}:
            await note_folder_data(services[name])
        return replace(facts, containers=containers, multiplied=multiplied, running=running)


def list_serving(controllers: Mapping[str, ServiceController]) -> dict[str, ServingService]:
    return {
        name: ServingService.from_state(
            controller.published_entry, controller.service.desired if controller.is_open else None
        )
        for name, controller in controllers.items()
    }


def log_warnings(plan: ChangePlan) -> None:
    """Log the side effects of a change that no command reports, because a start or SIGHUP has made it."""
    for note in to_notes(plan.findings):
        if note.get("is_warning") or note["code"] in DATA_NOTE_CODES:
            log.warning("configuration problem", code=LogCode.CONFIG_WARNING, reason=format_note(note))


async def build_specs(services: Iterable[ServiceSettings]) -> dict[str, ServiceSpec]:
    specs = {}
    for service in services:
        specs[service.name] = service.settings.service_spec()
        await yield_if_needed()
    return specs


async def _observe(controller: ServiceController, request: ChangeRequest) -> ObservedService:
    """Collect what a plan needs to know about a service. An image is looked up only if it can matter."""
    service = controller.service
    spec = request.specs.get(controller.published_entry.name)

    has_other_code = False
    image = None
    if request.force and spec is not None and controller.has_version:
        has_other_code = await service.history.has_other_code(spec, is_project=bool(request.project))
        if spec.container_template is not None:
            image = spec.container_template.image_record
        elif spec.image and not spec.code and projects.list_rolled_back(service.desired):
            image = await service.history.find_image(spec)

    change = controller.change
    return ObservedService(
        desired=service.desired if controller.has_version else None,
        is_settled=change is not None and change.stage in (ChangeStage.DONE, ChangeStage.ABORTED),
        runs_sample=controller.runs_sample,
        has_other_code=has_other_code,
        image=image,
    )
