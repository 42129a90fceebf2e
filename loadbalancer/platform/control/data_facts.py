"""Looks at folders and volumes to find what a change does to their data. `plan.checks` says it."""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from loadbalancer.artifacts.folders.data_comparison import FolderData
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion, get_spec
from loadbalancer.errors import BackendError, LoadBalancerError
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.deploy.detached_data import add_implied_volumes
from loadbalancer.platform.deploy.version_folder import find_written_files, make_data_rules
from loadbalancer.platform.plan import renaming
from loadbalancer.platform.plan.checks.volumes import check_detached_volumes
from loadbalancer.platform.plan.facts import RunningService, ServiceData, Switch
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from loadbalancer.util.time_slicing import yield_if_needed


class _ServiceFolders(NamedTuple):
    """The spec that a service runs or ran last, and its folders, unless there is no such service."""

    spec: ServiceSpec
    get_manager: Callable[[], FolderManager] | None


class DataInspector:
    """Finds the data of services, for a plan.

    Args:
        services: The running services, by name. A start has none. The others are read from their saved state.
    """

    def __init__(
        self,
        state: DesiredServiceList,
        services: Mapping[str, Service],
        settings: GlobalOptions,
        make_backend: Callable[[ServiceEntry], FullBackend],
    ) -> None:
        self._state = state
        self._active = index_by_name(state.services)
        self._services = services
        self._settings = settings
        self._make_backend = make_backend

    async def inspect(
        self, entry: ServiceEntry, folder: str, names: Collection[str], saved: DesiredService | None = None
    ) -> ServiceData:
        """Return what becomes of the data if a service gets the options of `entry`.

        Args:
            folder: The folder of the requested code, or an empty string until it is uploaded.
            names: All services in the file of `entry`.
            saved: The state of the service, if it has a version.
        """
        await yield_if_needed()
        if self._settings.effective_backend() != "process":
            # A removed service has no replica that could pass its files on to a new volume.
            if entry.name in self._state.retired and entry.options.volume:
                return ServiceData(anonymous_paths=await self._make_backend(entry).inspect_anonymous_paths())
            if entry.name not in self._services and saved and (version := saved.expected_version):
                return ServiceData(seeded=await self._make_backend(entry).inspect_seeded_volumes(version))
            return await self._inspect_volumes(entry, names)

        service = await self._find_folders(entry.name)
        own = await _compare(service, entry, entry.options.persist, folder)

        others = {}
        former = renaming.get_former_name(entry)
        if (
            former is not None
            and former.service != entry.name
            and _may_inherit(service, entry, former.service)
        ):
            source = await self._find_folders(former.service)
            others[former.service] = await _compare(source, entry, entry.options.persist)

        has_source = former is not None and renaming.is_known(self._state, former.service)
        if (entry.options.code or entry.options.folder) and not (has_source or service.spec.files):
            for name in renaming.list_candidates(self._state, entry, names):
                others[name] = await _compare(await self._find_folders(name), entry, ())
        return ServiceData(service.spec, own, others, self._active.get(entry.name))

    async def _inspect_volumes(self, entry: ServiceEntry, names: Collection[str]) -> ServiceData:
        service = self._services.get(entry.name)
        seeder = service.backend.volume_seeder() if service else None
        if service is None or seeder is None or (running := service.desired.expected_version) is None:
            return ServiceData()

        # Only a volume that another service shares needs a look into the containers, which is slow.
        volumes = entry.options.volume if len(names) > 1 else ()
        added = ServiceSpec(volumes=tuple(text for text in volumes if text not in running.spec.volumes))
        try:
            seeded = await seeder.list_seeded_volumes(running)
            to_seed = await seeder.list_volumes_to_seed(added)
            return ServiceData(
                seeded=seeded,
                to_seed=[volume.mount.source for volume in to_seed if volume.replicas],
            )
        except BackendError:  # A deployment needs the same calls, and reports their failure.
            return ServiceData()

    async def _find_folders(self, name: str) -> _ServiceFolders:
        if name in self._services:
            return _ServiceFolders(
                self._services[name].pool.running_spec, self._services[name].backend.folders
            )
        if not renaming.is_known(self._state, name):
            return _ServiceFolders(ServiceSpec(), None)

        # The backend of processes needs no `open` to read its files.
        backend = self._make_backend(ServiceEntry(name=name))
        saved = None
        with suppress(StateCorruptedError):  # The service reports this when it starts.
            saved = await DesiredService.load(backend.storage)
        return _ServiceFolders(get_spec(saved.current_version if saved else None), backend.folders)


def _may_inherit(service: _ServiceFolders, entry: ServiceEntry, former: str) -> bool:
    """Return whether `renamed-from` has yet to take effect. It does so only once."""
    if service.get_manager is None or not service.spec.files:
        return bool(entry.options.code or entry.options.folder)
    return bool(entry.options.persist) and not service.get_manager().has_inherited(former)


async def _compare(
    service: _ServiceFolders, entry: ServiceEntry, persist: Sequence[str], folder: str = ""
) -> FolderData:
    if service.get_manager is None or not (service.spec.files or folder):
        return FolderData()

    rules = make_data_rules(persist, entry.options.disposable, service.spec)
    return await service.get_manager().compare_data(service.spec.files, folder, rules)


def observe_running(service: Service) -> RunningService:
    pool = service.pool
    has_jobs = bool(service.jobs.list_instances())
    return RunningService(
        pool.replica_set, service.desired, pool.running_spec, service.effective_config, has_jobs
    )


async def inspect_switch(
    name: str, service: Service, running: ServiceVersion, target: ServiceVersion
) -> Switch:
    """Return what becomes of the data if `deploy` or `rollback` takes a service to the version `target`.

    Raises:
        BackendError: The engine cannot tell whether a rollback would mount an outdated copy over live data.
    """
    is_rollback = target.number in service.desired.served
    mounts, next_mounts = running.spec, target.spec

    # The lookup waits for any copy into a new volume, so a `deploy` that keeps all mounts goes without it.
    if is_rollback or any(check_detached_volumes(name, mounts, next_mounts, mounts)):
        next_mounts = await add_implied_volumes(service.backend, target)

    # A new version gets the seeded volumes of the running one, so only listed volumes can be detached.
    if is_rollback:
        mounts = await add_implied_volumes(service.backend, running)

    seeded: Sequence[str] = ()
    has_other_mounts = is_rollback and running.spec.volumes != target.spec.volumes
    if has_other_mounts and not service.desired.in_progress and (seeder := service.backend.volume_seeder()):
        seeded = await seeder.list_seeded_volumes(target)

    folder, folder_error = FolderData(), ""
    if running.spec.files:
        options = service.effective_config.data
        rules = make_data_rules(options.persist, options.disposable, running.spec)
        try:
            folder = await service.backend.folders().compare_data(
                running.spec.files, target.spec.files, rules
            )
        except LoadBalancerError as error:
            folder_error = str(error)

    return Switch(
        name=name,
        service=observe_running(service),
        running=running,
        target=target,
        is_rollback=is_rollback,
        mounts=mounts,
        next_mounts=next_mounts,
        seeded=seeded,
        folder=folder,
        folder_error=folder_error,
    )


async def note_folder_data(service: Service) -> None:
    """Record whether a service's only web process has undeclared data, before that process is replaced.

    A successor in the same folder would load such a file while its predecessor still writes to it.
    """
    members = service.pool.replica_set.members()
    if len(members) != 1:
        return

    spec = members[0].version.spec
    has_data = True  # A folder that cannot be read may have some.
    with suppress(BackendError):
        has_data = bool(
            (await find_written_files(service.backend, service.effective_config, spec)).undeclared
        )
    members[0].record_folder_data(spec.files, has_data=has_data)
