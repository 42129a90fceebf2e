"""Streams the persistent paths and volumes of all services to the client of `backup`.

The stream consists of the data tool's frames, and ends with a message: a `DataReport`, or an error.

The data of a project is copied as of one instant. See `live_copy`.

For a move, the services are stopped first. They stay stopped only if the client confirms that it has the
whole file, and start again if it fails, disconnects or stalls.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager, nullcontext
from dataclasses import dataclass, field

import structlog

from loadbalancer.api.backup import CopiedData, DataReport, MoveResult
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.plan import format_note
from loadbalancer.artifacts.backup.data_stream import Frame
from loadbalancer.errors import ConflictError
from loadbalancer.fleet.model.replica_set import PoolPhase
from loadbalancer.platform.backup.inventory import list_data, list_detached_volumes, look_up
from loadbalancer.platform.backup.lease import Lease
from loadbalancer.platform.backup.live_copy import LiveCopy, Source
from loadbalancer.platform.backup.quiescing import keep_stopped, quiesce, select_writers
from loadbalancer.platform.backup.removed_services import RemovedServices
from loadbalancer.platform.backup.unsaved_data import check_unsaved_data, find_unsaved_paths, reject_data_loss
from loadbalancer.platform.control.service_controller import ServiceController

MAX_LISTED_FILES = 10
"""How many files of one kind are named. A whole directory of them would bury the other lines."""

_REDIS_IMAGE = re.compile(r"(.*/)?(redis|valkey|redis-stack(-server)?)([:@][^/]*)?")
"""Matches `redis:8` and `docker.io/valkey/valkey`."""

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Inventory:
    """The data of all services.

    Args:
        sources: What can be copied, by location.
        projects: Those that have any data.
        problems: Why other data cannot be copied.
    """

    sources: dict[str, Source] = field(default_factory=dict)
    projects: set[str] = field(default_factory=set)
    problems: list[str] = field(default_factory=list)


@dataclass(slots=True)
class _Move:
    """The services that have been stopped for a move that is not confirmed yet."""

    writers: Mapping[str, ServiceController]
    started_at: float
    lease: Lease

    def check_stopped(self) -> None:
        # Another process may have taken over, which knows nothing of the move.
        phases = {controller.service.pool.replica_set.phase for controller in self.writers.values()}
        if not self.lease.is_held or PoolPhase.CLOSING in phases:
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

    def __init__(self, controllers: Mapping[str, ServiceController], removed: RemovedServices) -> None:
        self._controllers = controllers
        self._removed = removed
        self._move: _Move | None = None

    async def export(
        self, *, is_move: bool, excluded: Collection[str] = (), move_id: str = ""
    ) -> AsyncGenerator[bytes]:
        """Yield the stream. May raise `LoadBalancerError`.

        Args:
            excluded: The locations that the user leaves out. A move still stops their projects.
            move_id: The ID with which the client can cancel the move, or an empty string for a new one.
        """
        skipped, others, diverged = await check_unsaved_data(self._controllers)
        others += diverged
        if is_move:
            reject_data_loss([*skipped, *others], "the move would lose data")

        inventory = await self._list_data(excluded)
        if is_move and inventory.problems:
            raise ConflictError(
                f"the move would lose data: {'; '.join(inventory.problems)}", code=ErrorCode.INCOMPLETE_BACKUP
            )

        copy = LiveCopy(list(inventory.sources.values()), self._controllers)
        move = None
        try:
            async with AsyncExitStack() as stack:
                # The tools start first, because their image may have to be pulled.
                await copy.start_tools(stack)
                if is_move:
                    move = await self._begin_move(inventory.projects, move_id)

                frames = await stack.enter_async_context(aclosing(copy.read_frames(is_live=not is_move)))
                async for frame in frames:
                    with move.wait_for_client() if move else nullcontext():
                        yield frame.encode()

            if move is not None:
                move.check_stopped()
                move.lease.renew()
        except BaseException:
            if move is not None:
                await move.lease.release()
            raise

        report = _build_report(copy, inventory.problems, move.lease.id if move else "")
        report["problems"] += (format_note(finding.to_note()) for finding in skipped)
        report["warnings"] += (format_note(finding.to_note()) for finding in others)
        yield Frame.from_message(dict(report)).encode()

    async def _list_data(self, excluded: Collection[str]) -> _Inventory:
        inventory = _Inventory()
        for name, controller in list(self._controllers.items()):
            if not controller.is_open:
                continue

            mounted = await list_data(controller.backend, controller.service.desired)
            if any(data.is_copyable or data.kind == "path" for data in mounted):
                inventory.projects.add(controller.project)

            # The service does not write to these, so a move need not stop it for them.
            detached = await list_detached_volumes(controller.backend, controller.service.desired)
            unsaved = await find_unsaved_paths(controller.service)

            for data in dict.fromkeys((*mounted, *detached, *unsaved)):
                if not data.is_copyable or data.location in excluded:
                    continue

                lookup = await look_up(controller.backend, data)
                if data in unsaved:
                    inventory.problems.append(f"{name}: {unsaved[data]}")
                elif lookup.exists is None:
                    problem = lookup.problem or "the load balancer cannot reach it"
                    inventory.problems.append(f"{name}: {data.describe()} cannot be read: {problem}")
                elif lookup.exists:
                    source = Source(name, controller, data, lookup.node, number=len(inventory.sources))
                    inventory.sources.setdefault(data.location, source).users[name] = controller

        # A service that runs may have taken over the volume of a removed one.
        for name, data in await self._removed.list_data():
            if data.location not in excluded and data.location not in inventory.sources:
                inventory.problems.append(
                    f"{name}: {data.describe()} cannot be saved, because the service has been removed; "
                    f"bring it back with `up`, or give it up with `forget {name}`"
                )
        return inventory

    async def _begin_move(self, projects: set[str], id: str = "") -> _Move:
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
            await asyncio.gather(*(keep_stopped(controller.service) for controller in move.writers.values()))
        finally:
            await move.lease.release()

        log.warning("services stopped for a move", code=LogCode.STOPPED_FOR_MOVE, services=list(move.writers))
        seconds = asyncio.get_running_loop().time() - move.started_at

        # A full disk is a reason to move, so it must not start the services again.
        warnings = [
            f"{name} will accept writes again if this server restarts, so shut the server down: {problem}"
            for name, controller in move.writers.items()
            if (problem := controller.service.pool.store.problem)
        ]

        projects: dict[str, list[str]] = {}
        for name, controller in move.writers.items():
            projects.setdefault(controller.project, []).append(name)

        still_working = self._list_still_working()
        return MoveResult(
            services=list(move.writers),
            seconds=seconds,
            warnings=warnings,
            projects=projects,
            still_working=still_working,
        )

    def _list_still_working(self) -> dict[str, list[str]]:
        projects: dict[str, list[str]] = {}
        for name, controller in self._controllers.items():
            replica_set = controller.pool.replica_set
            if not replica_set.is_moved and (replica_set.workers or controller.pool.running_spec.cron):
                projects.setdefault(controller.project, []).append(name)
        return projects

    async def cancel_move(self, id: str) -> None:
        if self._move is not None and self._move.lease.id == id:
            await self._move.lease.release()

    async def resume_project(self, resumed: ServiceController) -> list[str]:
        """Start the other services that a move has stopped together with one that has just resumed. A site
        is of no use without its database. Return the names of them all.
        """
        writers = select_writers(self._controllers, {resumed.project})
        if resumed not in writers.values():
            return []

        names = [
            name for name, writer in writers.items() if writer is resumed or writer.pool.replica_set.is_moved
        ]
        await asyncio.gather(*(controller.pool.pauses.end_move() for controller in writers.values()))
        return names

    async def close(self) -> None:
        if self._move is not None:
            await self._move.lease.release()


def _make_resumed_error() -> ConflictError:
    return ConflictError(
        "the services have started again, so the backup lacks their latest writes; run the command again",
        code=ErrorCode.INCOMPLETE_BACKUP,
    )


def _build_report(copy: LiveCopy, problems: Sequence[str], move: str) -> DataReport:
    copied = [CopiedData(location=source.data.location, omitted=[]) for source in copy.sources]
    links = []
    unreadable = []
    changed = []
    for finding in copy.findings:
        source = copy.sources[finding["number"]]
        subject = source.describe(finding["path"])
        if finding["kind"] == "link":
            links.append(f"{subject} is only saved as a link, without its target {finding['detail']}")
            continue

        copied[source.number]["omitted"].append(finding["path"])
        if finding["kind"] == "changed":
            changed.append(
                f"{subject} kept changing while its services were frozen, so its copy may be torn; stop the "
                f"other program that writes to it, or add `{source.format_exclusion()}`"
            )
        else:
            unreadable.append(f"{subject} cannot be read: {finding['detail']}")

    return DataReport(
        data=copied,
        left_out=_shorten(links),
        warnings=[] if move else list(_check_redis(copy)),  # Redis saves when a move stops it.
        problems=[*problems, *_shorten(unreadable), *_shorten(changed)],
        frozen_seconds=copy.frozen_seconds,
        move=move,
    )


def _check_redis(copy: LiveCopy) -> Iterator[str]:
    """Yield a warning for each service that seems to run Redis, and whose data has no append-only file."""
    users = {name: controller for source in copy.sources for name, controller in source.users.items()}
    for name, controller in users.items():
        spec = controller.service.pool.running_spec
        commands = " ".join([spec.command, *(process.command for process in spec.processes)])
        is_redis = (
            _REDIS_IMAGE.fullmatch(spec.image) or "redis-server" in commands or "valkey-server" in commands
        )

        if is_redis and not any(name in source.users for source in copy.with_aof):
            yield (
                f"{name}: Redis has no append-only file, so the backup lacks all writes since its last "
                "snapshot; to include them, first run `redis-cli config set appendonly yes` with `exec`, and "
                "then add `--appendonly yes` to its command"
            )


def _shorten(lines: list[str]) -> list[str]:
    if len(lines) <= MAX_LISTED_FILES:
        return lines
    return [*lines[:MAX_LISTED_FILES], f"the same holds for {len(lines) - MAX_LISTED_FILES} more files"]
