"""Plans the edits that a start finds in its configuration.

No service is open yet, so the facts come from the saved state, its folders, and surviving containers.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.config.service_spec import get_spec
from loadbalancer.config.services import ServiceSettings
from loadbalancer.config.values.mounts import list_added_mounts
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.container_data import ContainerRules
from loadbalancer.platform.control.planner import build_specs
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.deploy.version_folder import make_data_rules
from loadbalancer.platform.plan.change import ChangePlan, ChangeRequest, Edit, ObservedService, Trigger
from loadbalancer.platform.plan.change_plan import list_edits, plan_change
from loadbalancer.platform.plan.checks.checklist import check_plan
from loadbalancer.platform.plan.checks.containers import DataSettings, InspectedContainers
from loadbalancer.platform.plan.effects import ServingService
from loadbalancer.platform.plan.facts import Facts, ServiceData
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from loadbalancer.util.time_slicing import run_in_steps


class StartPlanner:
    """Does for a start what `Planner` does for running services.

    Args:
        load_state: Returns the saved state of the named service, or None if it cannot be read.
    """

    def __init__(
        self,
        context: BalancerProcessContext,
        load_state: Callable[[str], Awaitable[DesiredService | None]],
        make_backend: Callable[[ServiceSettings], FullBackend],
    ) -> None:
        self._context = context
        self._load_state = load_state
        self._make_backend = make_backend

    async def plan(self, stored: DesiredServiceList, merged: DesiredServiceList) -> ChangePlan | None:
        """Return the plan that leads from `stored` to `merged`, or None for a first run or without edits."""
        context = self._context
        actions = {edit["service"]: edit["action"] for edit in list_edits(stored.wanted, merged.wanted)}
        if not (actions and stored.services):
            return None

        active = index_by_name(stored.services)
        edited = index_by_name(entry for entry in merged.wanted if entry.name in actions)
        specs = await build_specs(entry.build_settings(context.settings) for entry in edited.values())

        # Reading a saved state takes a while. The default service's tells whether it still runs the sample.
        observed, serving = {}, {}
        for name, entry in active.items():
            saved = await self._load_state(name) if name in actions or name == DEFAULT_SERVICE else None
            serving[name] = ServingService.from_state(entry, saved)
            if serving[name].spec is not None:
                observed[name] = ObservedService(saved)

        request = ChangeRequest(Trigger.START, merged.wanted, specs, declining_web=context.declining_web)
        plan = await run_in_steps(plan_change(stored, request, observed, serving))

        # A new name starts without the data of a removed one.
        removed = {
            entry.name: FolderData(linked=entry.options.persist)
            for entry in stored.wanted
            if actions.get(entry.name) == "remove" and entry.options.persist
        }
        data = {}
        for name, entry in edited.items():
            may_be_renamed = actions[name] == "add" and entry.options.renamed_from is None
            data[name] = ServiceData(others=removed if may_be_renamed else {}, active=active.get(name))

        for edit in plan.edits:
            data[edit.name] = await self._inspect_folder(edit, data[edit.name])

        containers = [await self._inspect_edit(edit) for edit in plan.edits if _removes_replicas(edit)]
        for entry, desired, was_wanted in plan.removals:
            if desired is not None and was_wanted:
                containers.append(await self._inspect(entry, entry.options.disposable))

        return await run_in_steps(check_plan(plan, Facts(data, containers=containers)))

    async def _inspect_folder(self, edit: Edit, data: ServiceData) -> ServiceData:
        """Add to `data` what stays behind if the edit gives the service another folder."""
        running = get_spec(edit.observed.desired.current_version if edit.observed.desired else None)
        if not running.files or edit.new_spec is None or edit.new_spec.files == running.files:
            return data

        backend = self._make_backend(edit.entry.build_settings(self._context.settings))
        rules = make_data_rules(edit.entry.options.persist, edit.entry.options.disposable, running)
        own = await backend.folders().compare_data(running.files, "", rules)
        return replace(data, running=running, own=own)

    async def _inspect_edit(self, edit: Edit) -> InspectedContainers:
        # What lies below a new mount point is copied into that volume, or into a separate one.
        running = edit.observed.desired.expected_version if edit.observed.desired else None
        added = list_added_mounts(running.spec.volumes if running else (), edit.spec.volumes)
        disposable = edit.entry.options.disposable

        inspected = await self._inspect(edit.entry, [*disposable, *(f"{mount.target}/" for mount in added)])
        return inspected._replace(settings=replace(inspected.settings, volumes=edit.spec.volumes))

    async def _inspect(self, entry: ServiceEntry, ignored: Sequence[str]) -> InspectedContainers:
        backend = self._make_backend(entry.build_settings(self._context.settings))
        containers = await backend.inspect_survivors(ContainerRules(ignored))
        settings = DataSettings(disposable=entry.options.disposable, to_seed=())
        return InspectedContainers(entry.name, containers, settings)


def _removes_replicas(edit: Edit) -> bool:
    if (desired := edit.observed.desired) is None:
        return False

    count = edit.entry.to_config(edit.spec).operation.fixed_replicas
    is_lowered = "replicas" in edit.keys and count is not None and count < len(desired.members)
    return edit.replaces_replicas or is_lowered
