"""Carries out `rollback`: finds the last change, and undoes it in every service that it has changed."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace

from loadbalancer.admin.common.serializers import serialize_deployment
from loadbalancer.admin.routes.rollback import RollbackOptions
from loadbalancer.api.deployments import RollbackResult, ServiceRollback
from loadbalancer.config.services import RouteKey, format_route
from loadbalancer.control.config_commands import ConfigCommands
from loadbalancer.control.service_controller import ServiceController
from loadbalancer.control.service_manager import ServiceManager, bind_service_name
from loadbalancer.fleet.state.rollback import ChangeResult, LastChange, RollbackRequest, find_last_change


class RollbackCommands:
    """Plans and starts rollbacks for one leadership term."""

    def __init__(self, manager: ServiceManager, config: ConfigCommands) -> None:
        self._manager = manager
        self._config = config

    def make_request(self, name: str, to: int | None, key: str) -> RollbackRequest:
        """Return the request with which one service rolls back alone, and loosens no access control."""
        return RollbackRequest(to, key, taken_routes=self._list_taken_routes(name, [name]))

    async def roll_back(self, name: str, options: RollbackOptions, key: str) -> RollbackResult:
        """Undo the last change of the service `name` or of its project, or only say what that would do.

        Raises:
            LoadBalancerError: One of the services cannot roll back. None has changed.
        """
        changes = self._find_last_changes(name, options)
        is_deploying, changed_at = max(map(_rank_by_recency, changes.values()))
        result = RollbackResult(
            has_failed=False,
            changed_at=None if is_deploying else changed_at,
            services=[],
            removed=[],
            kept=[],
        )

        # A change that has failed has undone itself. Only `rollback N` goes further back.
        if options.version is None and _has_failed(changes.values()):
            result["has_failed"] = True
            return result

        returning = [name] if options.version is not None else self._choose_returning(changes, key)
        added = [
            other
            for other, change in changes.items()
            if other not in returning and _has_added_service(change)
        ]

        # A rollback does not edit the configuration, which may name an added service in `depends-on` or
        # `forward-auth`. The added services then stay.
        project = self._manager.controllers[name].project
        removes = bool(project and added) and await self._config.can_remove(project, added)
        result["removed"] = added if removes else []
        result["kept"] = self._list_kept(changes, options) + ([] if removes else added)

        # Every service is checked before the first one changes.
        requests = {}
        for other in returning:
            taken = self._list_taken_routes(other, [*returning, *result["removed"]])
            requests[other] = RollbackRequest(options.version, key, taken_routes=taken)
            result["services"].append(self._plan(other, requests[other], changes[other]))
        self._add_dropped_routes(result["services"])
        if options.check:
            return result

        with self._announce_routes(result["services"]):
            for planned in result["services"]:
                request = replace(requests[planned["service"]], restores_access=options.restore_access)
                await self._start(planned, request)
        if result["removed"]:
            await self._config.remove(project, result["removed"])
        return result

    def _find_last_changes(self, name: str, options: RollbackOptions) -> dict[str, LastChange]:
        """Return the change to undo, as each of its services has recorded it."""
        controllers = self._manager.controllers
        project = controllers[name].project
        changes = {
            other: find_last_change(controller.fleet.desired)
            for other, controller in controllers.items()
            if other == name or (controller.project == project and controller.is_open and controller.wanted)
        }
        if options.version is not None or options.scope == "service":
            return {name: changes[name]}

        if options.scope == "project" and project:
            name = max(changes, key=lambda other: _rank_by_recency(changes[other]))
        group = changes[name].group
        return {
            other: change
            for other, change in changes.items()
            if other == name or (group and change.group == group)
        }

    def _choose_returning(self, changes: dict[str, LastChange], key: str) -> list[str]:
        """Return the services that go back to the version that they had before the change."""
        returning = []
        for name, change in changes.items():
            is_repeated = self._manager.controllers[name].fleet.desired.is_retry(key)
            is_deployed = change.result is ChangeResult.DEPLOYED and not _has_added_service(change)
            if is_repeated or is_deployed or change.result is ChangeResult.DEPLOYING:
                returning.append(name)

        # If none can, the error of one of them says why.
        return returning or list(changes)[:1]

    def _list_kept(self, changes: dict[str, LastChange], options: RollbackOptions) -> list[str]:
        """Return the other services that the change has deployed, if the user has asked only for one."""
        groups = {change.group for change in changes.values() if change.group}
        if options.version is not None or not groups:
            return []

        kept = []
        for name, controller in self._manager.controllers.items():
            change = find_last_change(controller.fleet.desired)
            if name not in changes and change.group in groups and change.result is ChangeResult.DEPLOYED:
                kept.append(name)
        return kept

    def _list_taken_routes(self, name: str, yielding: Collection[str]) -> set[RouteKey]:
        """Return the routes that `name` cannot get back. The `yielding` services give theirs up."""
        project = self._manager.controllers[name].project
        taken = set()
        for other, controller in self._manager.controllers.items():
            if other in yielding or controller.wanted is None:
                continue
            taken.update(controller.active.routes)
            if controller.project != project:
                taken.update(controller.wanted.routes)
        return taken

    def _plan(self, name: str, request: RollbackRequest, change: LastChange) -> ServiceRollback:
        fleet = self._manager.controllers[name].fleet
        fleet.check_open()
        planned = fleet.plan_rollback(request)

        record = planned.follow(request.key) or planned.in_progress
        target = planned.in_progress.target if planned.in_progress else planned.active
        source = planned.active
        if record is not None:
            source = record.old if record.new == target else record.new

        settings = planned.settings.get(target or 0)
        undone = change.deployment if request.to is None else None
        return ServiceRollback(
            service=name,
            from_version=source,
            to_version=target,
            undone=serialize_deployment(undone) if undone else None,
            stricter_controls=settings.kept_controls if settings else [],
            left_out_routes=list(map(format_route, settings.left_out_routes)) if settings else [],
            dropped_routes=[],
        )

    def _add_dropped_routes(self, rollbacks: list[ServiceRollback]) -> None:
        """Note the routes that lose their service. One may have come from a service that `apply` has removed,
        which a rollback does not bring back.
        """
        controllers = [self._manager.controllers[planned["service"]] for planned in rollbacks]
        restored = set()
        for controller, planned in zip(controllers, rollbacks, strict=True):
            stored = controller.fleet.desired.settings.get(planned["to_version"] or 0)
            has_own_routes = stored is not None and not stored.is_partial
            restored.update(
                stored.effective.routes if stored and has_own_routes else controller.active.routes
            )

        for controller, planned in zip(controllers, rollbacks, strict=True):
            dropped = [route for route in controller.active.routes if route not in restored]
            planned["dropped_routes"] = list(map(format_route, dropped))

    @contextmanager
    def _announce_routes(self, rollbacks: list[ServiceRollback]) -> Iterator[None]:
        """Tell which routes the services get back. They start one after the other, and the first may be done
        before the next has begun. It must not drop a route that the next one is about to take.
        """
        controllers = [self._manager.controllers[planned["service"]] for planned in rollbacks]
        for controller, planned in zip(controllers, rollbacks, strict=True):
            controller.returning_routes = controller.fleet.desired.get_settings(planned["to_version"]).routes
        try:
            yield
        finally:
            for controller in controllers:
                controller.returning_routes = ()

    async def _start(self, planned: ServiceRollback, request: RollbackRequest) -> None:
        controller: ServiceController = self._manager.controllers[planned["service"]]
        previous = controller.fleet.desired.current_version
        with bind_service_name(planned["service"]):
            state = await controller.fleet.start_rollback(request)

        # Only the settings of the current version have changed, which needs no deployment.
        if planned["from_version"] == planned["to_version"]:
            await self._manager.follow_services()
            return

        deployment = planned["deployment"] = state.as_dict()
        target = controller.fleet.desired.find_version(planned["to_version"])
        if previous and target and (notes := await controller.check_data(previous.spec, target.spec)):
            deployment["data_notes"] = notes


def _has_failed(changes: Collection[LastChange]) -> bool:
    """Return whether the change with these parts has failed.

    Several services need a while to return, and a database continues to its new version. A rollback in that
    time must not reverse the database. For a service on its own, it merely joins the automatic rollback.
    """
    for change in changes:
        if change.result is ChangeResult.FAILED:
            return True

        record = change.deployment
        is_returning = change.result is ChangeResult.DEPLOYING and record is not None and record.has_failed
        if is_returning and len(changes) > 1:
            return True
    return False


def _has_added_service(change: LastChange) -> bool:
    record = change.deployment
    return (
        change.result is ChangeResult.DEPLOYED
        and record is not None
        and record.old is None
        and bool(record.group)
    )


def _rank_by_recency(change: LastChange) -> tuple[bool, float]:
    started_at = change.started_at.timestamp() if change.started_at else 0.0
    return change.result is ChangeResult.DEPLOYING, started_at
