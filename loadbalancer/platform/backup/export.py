"""The server's side of `backup`: it describes the services, and streams their code.

The description is taken at one moment, and nothing is locked while the client downloads the code. The client
therefore asks for it again after the data, and fails if a service has changed.

A lock would let a slow download hold up an urgent rollback.
"""

import asyncio
import os
import platform
from collections.abc import AsyncGenerator, Collection, Iterator, Sequence

from loadbalancer import __version__
from loadbalancer.api.defaults import COMPOSE_PROJECT_PREFIX
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.folder_archive import pack_folder
from loadbalancer.artifacts.backup.format import ExternalData, ServerBackup, ServiceBackup
from loadbalancer.artifacts.backup.shared_layers import drop_layers
from loadbalancer.artifacts.disk import run_disk_io
from loadbalancer.artifacts.folders.manager import FolderManager
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.config.services import is_sample
from loadbalancer.errors import BackendError, BadRequestError, ConflictError
from loadbalancer.migrations.backups import BACKUP_FORMAT
from loadbalancer.platform.backup.certificates import export_certificates
from loadbalancer.platform.backup.data_export import DataExporter
from loadbalancer.platform.backup.inventory import list_data, list_detached_volumes, look_up
from loadbalancer.platform.backup.removed_services import RemovedServices
from loadbalancer.platform.backup.unsaved_data import find_unsaved_paths, list_earlier_data
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.service_manager import ServiceManager
from loadbalancer.platform.plan.checks.advice import list_paths
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry, index_by_name
from loadbalancer.util.clock_and_random import to_datetime, wall_time


class BackupExporter:
    """Reads what a backup contains. Only a move changes anything."""

    def __init__(
        self, context: BalancerProcessContext, manager: ServiceManager, removed: RemovedServices
    ) -> None:
        self._context = context
        self._manager = manager
        self._removed = removed
        self.data = DataExporter(manager.controllers, removed)

    async def describe(self) -> ServerBackup:
        settings = self._context.settings
        desired = self._manager.store.desired
        reject_compose_project(desired.wanted)
        active = index_by_name(desired.services)
        started = {
            name: (controller.service, controller.service.desired.without_move())
            for name, controller in self._manager.controllers.items()
            if controller.is_open
        }
        services = []
        problems: list[str] = []
        notes = list(self._list_notes(desired))
        if projects := await self._list_compose_projects(desired):
            notes.append(f"Compose projects are not included: {', '.join(projects)}")

        for entry in desired.wanted:
            service = ServiceBackup(
                name=entry.name,
                wanted=entry.model_dump(mode="json", exclude_defaults=True),
                active=active.get(entry.name, entry).model_dump(mode="json", exclude_defaults=True),
            )
            if entry.name in started:
                running, state = started[entry.name]
                service = await _add_versions(service, running, state, problems, notes)
                if _runs_in_working_directory(state):
                    notes.append(
                        f"{entry.name} has no uploaded code; install its programs and files on the new server"
                    )
            else:
                problems.append(f"{entry.name}: its versions are missing, because it has not started")
            services.append(service)

        removed_data: dict[str, tuple[ExternalData, ...]] = {}
        for name, data in await self._removed.list_data():
            removed_data[name] = (*removed_data.get(name, ()), data)

        return ServerBackup(
            format=BACKUP_FORMAT,
            release=__version__,
            created_at=to_datetime(wall_time()),
            backend=settings.effective_backend(),
            machine=platform.machine(),
            services=tuple(services),
            volume_owners=desired.volume_owners,
            certificates=await asyncio.to_thread(export_certificates, settings),
            notes=tuple(notes),
            problems=tuple(problems),
            removed_data=removed_data,
            compose_projects=tuple(projects),
        )

    def export(self, service: str, artifact: str, known_layers: Collection[str]) -> AsyncGenerator[bytes]:
        """Return the archive of an image or a folder. An image lacks the layers with the given digests."""
        controller = self._manager.controllers.get(service)
        if controller is None or artifact not in controller.service.desired.retained_images:
            raise ConflictError(
                "no retained version has this code; if a deployment has removed it, run the backup again",
                code=ErrorCode.INCOMPLETE_BACKUP,
            )

        state = controller.service.desired
        if any(version.image_id == artifact for version in state.versions):
            return drop_layers(controller.backend.backup_driver().export_image(artifact), known_layers)

        is_serving = artifact in state.serving_folders
        return _export_folder(controller.backend.folders(), artifact, is_serving=is_serving)

    async def _list_compose_projects(self, desired: DesiredServiceList) -> list[str]:
        """Return the Compose projects to which this server forwards, or that run beside it."""
        projects = {
            entry.project.removeprefix(COMPOSE_PROJECT_PREFIX)
            for entry in desired.wanted
            if entry.project.startswith(COMPOSE_PROJECT_PREFIX)
        }
        backends = [
            controller.backend for controller in self._manager.controllers.values() if controller.is_open
        ]
        if backends:
            projects.update(await backends[0].backup_driver().list_compose_projects())
        return sorted(projects)

    def _list_notes(self, desired: DesiredServiceList) -> Iterator[str]:
        settings = self._context.settings
        if settings.tls_cert:
            yield "the files of --tls-cert and --tls-key are not included"
        if removed := [name for name in desired.retired if name in desired.retired_projects]:
            yield f"removed services and their data are not included: {', '.join(removed)}"


def reject_compose_project(services: Sequence[ServiceEntry]) -> None:
    """Raise `BadRequestError` if Compose defines the containers, networks and volumes of a service."""
    if any(entry.options.container_template for entry in services):
        raise BadRequestError(
            "backup and restore do not cover Compose projects; to move one, copy its directory and its "
            "volumes, and run `up` there",
            code=ErrorCode.UNSUPPORTED_BY_BACKEND,
        )


def _runs_in_working_directory(state: DesiredService) -> bool:
    if (version := state.current_version) is None:
        return False
    spec = version.spec
    return not (spec.files or spec.image or spec.upstream or is_sample(spec))


async def _add_versions(
    service: ServiceBackup, running: Service, state: DesiredService, problems: list[str], notes: list[str]
) -> ServiceBackup:
    """Return `service` with its state, code and data.

    Code that is gone is added to `problems`, and a volume that does not exist to `notes`.
    """
    backend = running.backend
    driver = backend.backup_driver()

    images = set()
    folders = set()
    for version in state.versions:
        is_serving = version.number in state.serving_versions
        try:
            if version.spec.files:
                backend.folders().check_exists(version.spec.files)
                folders.add(version.spec.files)
            elif version.image_id and await driver.needs_image(version):
                images.add(version.image_id)
        except BackendError as error:
            if error.code not in (ErrorCode.FOLDER_NOT_FOUND, ErrorCode.IMAGE_NOT_FOUND):
                raise
            if is_serving or version.number in state.served:
                problems.append(f"{service.name}: {error}")

    # What the application has not created yet is not missing on the next server either. Any other persistent
    # path or volume is listed, and the client fails unless it gets all of it.
    data = []
    unsaved = await find_unsaved_paths(running)
    for needed in (*await list_data(backend, state), *unsaved):
        is_known_to_exist = not needed.is_copyable or needed in unsaved
        if is_known_to_exist or (await look_up(backend, needed)).exists is not False:
            data.append(needed)
        elif needed.kind == "volume":
            notes.append(f"{service.name}: {needed.describe()} does not exist, so it has nothing to save")

    if earlier := await list_earlier_data(running):
        notes.append(
            f"{service.name}: the backup lacks data of versions that do not run: {list_paths(earlier)}; to "
            "include it, deploy with it in persist; if no version needs it, add it to disposable"
        )

    data += await list_detached_volumes(backend, state)
    if folders:
        store = FolderStore(backend.folders().root)
        data += await run_disk_io(store.root, lambda: list(_list_interpreters(store, sorted(folders))))
        service = service.model_copy(update={"folder_root": str(store.root)})
    return service.model_copy(
        update={
            "state": state.to_document(),
            "images": tuple(sorted(images)),
            "folders": tuple(sorted(folders)),
            "data": tuple(dict.fromkeys(data)),
        }
    )


def _list_interpreters(store: FolderStore, folders: Sequence[str]) -> Iterator[ExternalData]:
    for folder in folders:
        for config in (store.root / folder).glob("*/pyvenv.cfg"):
            python = os.path.realpath(config.with_name("bin") / "python")
            if not python.startswith(f"{store.root}/"):
                yield ExternalData(kind="interpreter", name=python, location=python)


async def _export_folder(folders: FolderManager, name: str, *, is_serving: bool) -> AsyncGenerator[bytes]:
    blocks = pack_folder(FolderStore(folders.root), name, folders.get_persist(), is_serving=is_serving)
    try:
        while block := await asyncio.to_thread(next, blocks, b""):
            yield block
    except OSError as error:
        raise BackendError(
            f"cannot read {error.filename or name}: {error.strerror}", code=ErrorCode.STORAGE_ERROR
        ) from None
