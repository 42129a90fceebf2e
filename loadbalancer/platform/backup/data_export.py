"""Streams the persistent paths and volumes of all services to the client of `backup`.

The stream consists of the data tool's frames, and ends with a message: a `DataReport`, or an error.

For a move, the services are stopped first. They stay stopped only if the client confirms that it has the
whole file, and start again if it fails, disconnects or stalls.
"""

import asyncio
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, nullcontext
from dataclasses import dataclass

import structlog

from loadbalancer.api.backup import CopiedData, DataReport, MoveResult
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.backup.data_stream import DataTool, Frame
from loadbalancer.artifacts.backup.data_tool import Message, Root
from loadbalancer.artifacts.backup.databases import (
    DATABASE_FILE_SUFFIXES,
    DATABASE_PATTERNS,
    explain_live_database,
)
from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import MOVED, FleetPhase
from loadbalancer.platform.backup.inventory import list_data, list_detached_volumes, locate_links, look_up
from loadbalancer.platform.backup.lease import Lease
from loadbalancer.platform.backup.quiescing import keep_stopped, quiesce, select_writers
from loadbalancer.platform.backup.unsaved_data import check_unsaved_data, reject_data_loss
from loadbalancer.platform.control.service_controller import ServiceController

MAX_LISTED_FILES = 10
"""How many files of one kind are named. A whole directory of them would bury the other lines."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class _Source:
    """Data to copy, with the first service that uses it."""

    service: str
    controller: ServiceController
    data: ExternalData

    def describe(self, path: str = "") -> str:
        place = f"{path} in " if path else ""
        return f"{self.service}: {place}{self.data.describe()}"


@dataclass(slots=True)
class _Move:
    """The services that have been stopped for a move that is not confirmed yet."""

    writers: Mapping[str, ServiceController]
    started_at: float
    lease: Lease

    def check_stopped(self) -> None:
        # Another process may have taken over, which knows nothing of the move.
        phases = {controller.service.fleet.replica_set.phase for controller in self.writers.values()}
        if not self.lease.is_held or FleetPhase.CLOSING in phases:
            raise _make_resumed_error()

    @contextmanager
    def wait_for_client(self) -> Iterator[None]:
        """Limit the time that the client may take. The server's own work has no limit."""
        self.check_stopped()
        self.lease.renew()
        yield
        self.lease.stop_timer()


class DataExporter:
    """Copies the data of the services in `controllers`, which changes as services come and go."""

    def __init__(self, controllers: Mapping[str, ServiceController]) -> None:
        self._controllers = controllers
        self._move: _Move | None = None
        self._moved_while_serving: set[str] = set()

    def is_in_maintenance_for_move(self, name: str) -> bool:
        """Return whether only an earlier move has put a service into maintenance mode. A second backup must
        not take that to the new server.
        """
        controller = self._controllers.get(name)
        if controller is None or name not in self._moved_while_serving:
            return False
        return MOVED in controller.service.fleet.replica_set.quiesced_by

    async def export(
        self, *, is_move: bool, excluded: Collection[str] = (), move_id: str = ""
    ) -> AsyncGenerator[bytes]:
        """Yield the stream. May raise `LoadBalancerError`.

        Args:
            excluded: The locations that the user leaves out. A move still stops their projects.
            move_id: The ID with which the client can cancel the move, or an empty string for a new one.
        """
        if is_move:
            reject_data_loss(await check_unsaved_data(self._controllers), "the move would lose data")

        sources, projects = await self._list_sources()
        sources = [source for source in sources if source.data.location not in excluded]
        move = None
        findings = []
        try:
            async with AsyncExitStack() as stack:
                # The tool starts first, because its image may have to be pulled.
                tool = await _start_tool(stack, sources)
                if is_move:
                    move = await self._begin_move(projects, move_id)

                if tool is not None:
                    await _request_packing(tool, sources, is_live=not is_move)
                    while not (frame := await tool.read_frame()).is_message:
                        with move.wait_for_client() if move else nullcontext():
                            yield frame.encode()
                    findings = tool.parse_message(frame)["findings"]

            if move is not None:
                move.check_stopped()
                move.lease.renew()
        except BaseException:
            if move is not None:
                await move.lease.release()
            raise

        report = _build_report(sources, findings, move.lease.id if move else "")
        yield Frame.from_message(dict(report)).encode()

    async def _list_sources(self) -> tuple[list[_Source], set[str]]:
        """Return the data that can be copied, and the projects that have any data."""
        sources: dict[str, _Source] = {}
        projects = set()
        for name, controller in list(self._controllers.items()):
            if not controller.is_open:
                continue
            for data in await list_data(controller.backend, controller.service.desired):
                if data.is_copyable or data.kind == "path":
                    projects.add(controller.project)
                if data.is_copyable and (await look_up(controller.backend, data)).exists:
                    sources.setdefault(data.location, _Source(name, controller, data))

            # The service does not write to these, so a move need not stop it for them.
            for data in await list_detached_volumes(controller.backend, controller.service.desired):
                sources.setdefault(data.location, _Source(name, controller, data))
        return list(sources.values()), projects

    async def _begin_move(self, projects: set[str], id: str) -> _Move:
        previous = self._move
        writers = select_writers(self._controllers, projects)
        move = self._move = _Move(writers, asyncio.get_running_loop().time(), Lease(id))
        try:
            await move.lease.resources.enter_async_context(quiesce(writers))
        finally:
            if previous is not None:  # Its client may have been killed.
                await previous.lease.release()

        # Another move, which has begun meanwhile, has found nothing to release.
        if not move.lease.is_held:
            await move.lease.resources.aclose()
            raise _make_resumed_error()
        return move

    async def confirm_move(self, id: str) -> MoveResult:
        """Keep the services of a move stopped. Raise `ConflictError` if they have started again."""
        move = self._move
        if move is None or move.lease.id != id:
            raise _make_resumed_error()
        move.check_stopped()

        try:
            move.lease.stop_timer()
            for name, controller in move.writers.items():
                if not controller.service.desired.maintenance:
                    self._moved_while_serving.add(name)
                elif not self.is_in_maintenance_for_move(name):
                    self._moved_while_serving.discard(name)
                await keep_stopped(controller.service)
        finally:
            await move.lease.release()

        log.warning("services stopped for a move", code=LogCode.STOPPED_FOR_MOVE, services=list(move.writers))
        seconds = asyncio.get_running_loop().time() - move.started_at

        # A full disk is a reason to move, so it must not start the services again.
        warnings = [
            f"{name} will accept writes again if this server restarts, so shut the server down: {problem}"
            for name, controller in move.writers.items()
            if (problem := controller.service.fleet.store.problem)
        ]
        return MoveResult(services=list(move.writers), seconds=seconds, warnings=warnings)

    async def cancel_move(self, id: str) -> None:
        if self._move is not None and self._move.lease.id == id:
            await self._move.lease.release()

    async def close(self) -> None:
        if self._move is not None:
            await self._move.lease.release()


def _make_resumed_error() -> ConflictError:
    return ConflictError(
        "the services have started again, so the backup lacks their latest writes; run the command again",
        code=ErrorCode.INCOMPLETE_BACKUP,
    )


async def _start_tool(stack: AsyncExitStack, sources: Sequence[_Source]) -> DataTool | None:
    if not sources:
        return None

    # All services of a server have the same kind of backend.
    driver = sources[0].controller.backend.backup_driver()
    return await stack.enter_async_context(driver.run_data_tool([source.data.location for source in sources]))


async def _request_packing(tool: DataTool, sources: Sequence[_Source], *, is_live: bool) -> None:
    roots = []
    scratch = None
    for number, source in enumerate(sources):
        backend = source.controller.backend
        if source.data.kind == "persistent path":
            scratch = str(backend.folders().root.parent)  # The system's temporary directory may be in memory.
        links = locate_links(backend, source.data)
        roots.append(Root(number, tool.paths[source.data.location], links=links))

    await tool.request(
        "pack",
        roots,
        is_live=is_live,
        scratch=scratch,
        database_patterns=DATABASE_PATTERNS,
        database_suffixes=DATABASE_FILE_SUFFIXES,
    )


def _build_report(sources: Sequence[_Source], findings: Sequence[Message], move: str) -> DataReport:
    copied = [CopiedData(location=source.data.location, omitted=[]) for source in sources]
    databases = []
    links = []
    unreadable = []
    changed = []
    for finding in findings:
        subject = sources[finding["number"]].describe(finding["path"])
        if finding["kind"] == "changed":
            changed.append(f"{subject} changed while it was read, so its copy may be incomplete")
            continue
        if finding["kind"] == "link":
            links.append(f"{subject} is only saved as a link, without its target {finding['detail']}")
            continue

        copied[finding["number"]]["omitted"].append(finding["path"])
        if finding["kind"] == "database":
            databases.append(f"{subject} {explain_live_database(finding['detail'])}")
        else:
            unreadable.append(f"{subject} cannot be read: {finding['detail']}")

    return DataReport(
        data=copied,
        left_out=databases + _shorten(links),
        warnings=_shorten(changed),
        problems=_shorten(unreadable),
        move=move,
    )


def _shorten(lines: list[str]) -> list[str]:
    if len(lines) <= MAX_LISTED_FILES:
        return lines
    return [*lines[:MAX_LISTED_FILES], f"the same holds for {len(lines) - MAX_LISTED_FILES} more files"]
