"""Replaces the data of one project on a running server. Its code and options stay as they are."""

from collections.abc import Iterator, Sequence

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.format import BackupManifest, ExternalData
from loadbalancer.artifacts.backup.selection import ServiceData
from loadbalancer.errors import BadRequestError, ConflictError
from loadbalancer.fleet.model.backup_driver import DataLookup
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.platform.backup.data_import import StagedData, assign_nodes, make_aside_name
from loadbalancer.platform.backup.data_plan import DataPlan, FoundData, plan_replacement
from loadbalancer.platform.backup.inventory import list_data, locate_links, look_up
from loadbalancer.platform.backup.quiescing import Controllers, check_stoppable, quiesce, select_writers
from loadbalancer.platform.backup.unsaved_data import list_diverged_paths, list_undeclared_data
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.plan.checks.advice import list_paths


class ProjectRestore:
    """The restore of one project's data. The constructor and the methods may raise `LoadBalancerError`.

    Args:
        name: A project of the backup, or a service that belongs to none.
        exclude: The names of the persistent paths and volumes that stay as they are.
        removed: The data of the project's services that `down` has removed.
    """

    def __init__(
        self,
        controllers: Controllers,
        manifest: BackupManifest,
        name: str,
        exclude: Sequence[str],
        removed: Sequence[ServiceData] = (),
    ) -> None:
        self._controllers = controllers
        self._manifest = manifest
        self._name = name
        self._exclude = exclude
        self._removed = removed
        self._services = [service for service in manifest.services if service.owner == name]
        if not self._services:
            names = ", ".join(sorted({service.owner for service in manifest.services}))
            raise BadRequestError(
                f"the backup has no project {name}; choose one of: {names}", code=ErrorCode.UNKNOWN_SERVICE
            )

        # Another project may have taken the name of a service since the backup.
        self._running = {
            service: controller
            for service, controller in controllers.items()
            if (controller.project or service) == name and controller.is_open
        }
        if not self._running:
            raise ConflictError(
                f"{name} does not run on this server; deploy it first, and then restore its data",
                code=ErrorCode.UNKNOWN_SERVICE,
            )
        projects = {controller.project for controller in self._running.values()}
        self._writers = select_writers(controllers, projects)
        self._container_warnings: list[str] = []

    async def plan(self) -> DataPlan:
        needed, warnings = await self._find_data()

        # All services of a server have the same kind of backend.
        driver = next(iter(self._running.values())).backend.backup_driver()
        versions = {name: running.service.desired.current_version for name, running in self._running.items()}
        needed = await assign_nodes(driver, self._manifest, needed, versions)

        plan = plan_replacement(self._manifest, needed, exclude=self._exclude, aside=make_aside_name())
        plan.warnings += warnings
        if not plan.destinations:
            reasons = "".join(f"; {reason}" for reason in plan.warnings)
            raise ConflictError(
                f"the backup has no data to restore for {self._name}{reasons}",
                code=ErrorCode.INCOMPLETE_BACKUP,
            )

        await self._check_unshared(plan)
        await self._check_linked(plan)
        self._container_warnings = await check_stoppable(self._writers)
        return plan

    async def _find_data(self) -> tuple[list[FoundData], list[str]]:
        """Return the data that the project uses now, and warnings about what is no part of the restore."""
        saved = {_make_key(service.name, data): data for service in self._services for data in service.data}
        needed = []
        warnings = []
        for name, controller in self._running.items():
            if entries := await list_undeclared_data(controller.service):
                warnings.append(f"{name}: the data outside persist stays as it is: {list_paths(entries)}")

            for data in await list_data(controller.backend, controller.service.desired):
                counterpart = saved.pop(_make_key(name, data), None)

                # A replica that was added after the backup has anonymous volumes that nobody has declared.
                if data.kind == "path" or (data.kind == "anonymous volume" and counterpart is None):
                    warnings.append(f"{name}: {data.describe()} stays as it is, because the backup lacks it")
                elif data.is_copyable:
                    lookup = await look_up(controller.backend, data)
                    links = locate_links(controller.backend, data)
                    if counterpart is not None or lookup.exists is not False:
                        needed.append(FoundData(name, counterpart or data, lookup, links))

        restored = {found.data.location for found in needed}
        for (name, *_), data in saved.items():
            if data.location not in self._manifest.data or data.location in restored:
                continue

            if name in self._running:
                warnings.append(
                    f"{name}: {data.describe()} is not restored, because the service no longer uses it"
                )
            else:
                needed.append(_describe_unreachable(name, data))

        needed += [_describe_unreachable(name, data) for name, data in self._removed]
        return needed, warnings

    async def _check_linked(self, plan: DataPlan) -> None:
        """Raise `ConflictError` if a program would keep reading its own file instead of the restored one."""
        replaced = {(target.found.service, target.found.data.name) for target in plan.destinations}
        for name, controller in self._running.items():
            for path, remedy in (await list_diverged_paths(controller.service)).items():
                if (name, str(path)) in replaced:
                    raise ConflictError(
                        f"{name} has its own copy of {path} instead of the persistent data, so it would not "
                        f"read the restored one; {remedy}",
                        code=ErrorCode.CONFLICT,
                    )

    async def _check_unshared(self, plan: DataPlan) -> None:
        replaced = {destination.found.lookup.location for destination in plan.destinations}
        for name, controller in list(self._controllers.items()):
            if name in self._writers or not controller.is_open:
                continue
            for data in await list_data(controller.backend, controller.service.desired):
                if data.location in replaced:
                    raise ConflictError(
                        f"{name} also uses {data.describe()}, and is no part of {self._name}; take it down "
                        "for the restore",
                        code=ErrorCode.SERVICE_IN_USE,
                    )

    def list_notes(self) -> Iterator[str]:
        yield from self._container_warnings

        for service in self._services:
            controller = self._running.get(service.name)
            saved = (service.state or {}).get("current")
            if controller and service.data and saved != (current := controller.service.desired.current):
                yield (
                    f"the data of {service.name} is from version {saved}, and version {current} keeps "
                    "running; no migration runs again"
                )

    async def replace(self, staged: StagedData) -> None:
        await self._check_unshared(staged.plan)  # A service may have been deployed during the upload.

        async with quiesce(self._writers):
            await self._check_linked(staged.plan)  # A program may have replaced a link during the upload.
            await staged.commit()

    async def wait_until_started(self) -> list[str]:
        """Wait until each replica serves again or has failed, and return the failures."""
        counts = {
            name: {
                replica: replica.down_count for replica in controller.service.pool.replica_set.all_members()
            }
            for name, controller in self._writers.items()
        }

        failures = []
        for name, controller in self._writers.items():
            if failure := await _wait_for_replicas(controller, counts[name]):
                failures.append(f"{name}: {failure}")
        return failures


def _describe_unreachable(service: str, data: ExternalData) -> FoundData:
    """Describe the data of a service that does not run, which refuses the restore unless it is excluded. The
    service may be the database whose rows refer to the files that would go back in time.
    """
    problem = f"{service} does not run here; deploy it first"
    return FoundData(service, data, DataLookup(data.location, exists=None, problem=problem))


def _make_key(service: str, data: ExternalData) -> tuple[str, str, str, tuple[str, int] | None]:
    """Return what identifies data on any server. Its location may differ between them."""
    return service, data.kind, data.name, data.replica


async def _wait_for_replicas(controller: ServiceController, down_counts: dict[Replica, int]) -> str:
    """Return the reason for which a replica does not serve, or an empty string.

    Args:
        down_counts: How often each replica had failed before, perhaps because of the replaced data.
    """
    replica_set = controller.service.pool.replica_set

    def list_waiting() -> list[Replica]:
        return [replica for replica in down_counts if replica.is_member and replica.serving_instance is None]

    def list_failed() -> list[Replica]:
        return [replica for replica in list_waiting() if replica.down_count > down_counts[replica]]

    await replica_set.wait_until(lambda: bool(replica_set.quiesced_by or list_failed() or not list_waiting()))
    if replica_set.quiesced_by:
        return "it stays stopped for a move"
    return next((replica.reason or "it has failed" for replica in list_failed()), "")
