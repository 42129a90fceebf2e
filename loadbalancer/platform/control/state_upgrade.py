"""Commits the upgrade of a state that an earlier release has saved, and reverts it.

An earlier release cannot read what this one writes. While that release may still have to take over, the
upgrade is *pending*: the services run from the migrated state, but all stores hold their writes. Whatever
must not happen unrecorded waits, which is a rollout, a cron run, the removal of a service and an admin
request that changes something.

The commit copies the earlier state (`earlier_state`), and then lets the stores write.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from enum import Enum, auto

import structlog

from loadbalancer.api.commands import Command, Message
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError, ConflictError
from loadbalancer.migrations.service_state import replace_cron_records
from loadbalancer.platform.control.earlier_state import EarlierState, Texts
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.service_manager import ServiceManager
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import STATE_SERVICE_NAME, DesiredServiceList, index_by_name
from loadbalancer.platform.status.ready_announcement import is_serving
from loadbalancer.util.tasks import SupervisedTask
from loadbalancer.util.time_slicing import yield_if_needed

POLL_SECONDS = 0.25

CHANGE_WAIT_SECONDS = 10.0
"""How long an admin request waits for the commit before it is refused."""

FindObstacle = Callable[[], Awaitable[str]]
"""Returns why the earlier release may still take over and what ends that, or "". May raise `BackendError`."""

_REVERTED_OBSTACLE = (
    "you have reverted the upgrade. Install the earlier release now. "
    "To upgrade again instead, stop any standbys, and restart this load balancer"
)

log = structlog.get_logger(__name__)


class _Phase(Enum):
    COMMITTED = auto()
    """Also if no earlier release has saved the state."""
    PENDING = auto()
    REVERTING = auto()
    """Writes are held again, but the earlier state has yet to be restored."""
    REVERTED = auto()


class StateUpgrade:
    """The upgrade of the saved state during one leadership term. Call `close` before the services close."""

    def __init__(
        self,
        context: BalancerProcessContext,
        manager: ServiceManager,
        earlier: EarlierState,
        find_obstacle: FindObstacle,
    ) -> None:
        self._context = context
        self._manager = manager
        self._earlier = earlier
        self._find_obstacle = find_obstacle

        self._phase = _Phase.COMMITTED
        self._pending_reason = "the load balancer is starting"
        self._texts: Texts = {}
        """The earlier state, until the commit or the revert is complete."""
        self._is_list_held = False
        manager.store.is_held = lambda: self._is_list_held

        self._is_change_waiting = False
        self._committed = asyncio.Event()
        self._task = SupervisedTask(self._commit_when_possible, "state upgrade")

    def is_pending(self) -> bool:
        """Return whether the saved state has the earlier release's format, also after a revert."""
        return self._phase is not _Phase.COMMITTED

    @property
    def obstacle(self) -> str:
        """Why nothing is saved, or "" if the upgrade is committed."""
        if self._phase is _Phase.COMMITTED:
            return ""
        return self._pending_reason if self._phase is _Phase.PENDING else _REVERTED_OBSTACLE

    async def begin(self, configured: Iterable[str]) -> None:
        """Hold all writes if an earlier release has saved the state. Call this before any service starts.

        Raises:
            BackendError: The state cannot be read.
        """
        texts = await self._earlier.find(configured)
        self._is_list_held = bool(texts)

        if not texts:
            self._context.is_upgrade_reverted = False
        elif self._context.is_upgrade_reverted:
            self._phase = _Phase.REVERTED
        else:
            self._texts = texts
            self._phase = _Phase.PENDING

    def start(self) -> None:
        """Commit a pending upgrade as soon as possible. Call this once the services have been resumed."""
        if self._phase is _Phase.PENDING:
            self._task.start()

    async def close(self) -> None:
        await self._task.stop()

    async def wait_for_commit(self) -> None:
        """Return once a change would be saved, or raise `ConflictError`."""
        if self._phase is _Phase.PENDING:
            self._is_change_waiting = True
            with suppress(TimeoutError):
                async with asyncio.timeout(CHANGE_WAIT_SECONDS):
                    await self._committed.wait()

        if self.is_pending():
            raise ConflictError(
                f"this is not possible while the state has the earlier release's format; {self.obstacle}",
                code=ErrorCode.UPGRADE_PENDING,
            )

    async def _commit_when_possible(self) -> None:
        while self._phase is _Phase.PENDING:
            try:
                if obstacle := await self._find_obstacle() or self._find_outage():
                    self._pending_reason = obstacle
                else:
                    await self._commit()
                    return
            except BackendError as error:
                if str(error) != self._pending_reason:
                    log.warning(
                        "upgrade not committed yet", code=LogCode.STATE_UPGRADE_FAILED, reason=str(error)
                    )
                self._pending_reason = str(error)
            await asyncio.sleep(POLL_SECONDS)

    def _find_outage(self) -> str:
        """This release has not proved itself while nothing serves. A change may be the repair, however, and
        a rollout starts no replica until it is saved.
        """
        services = [controller.service for controller in self._manager.controllers.values()]
        if not services or self._is_change_waiting:
            return ""
        if any(is_serving(service.pool) or service.desired.in_progress for service in services):
            return ""
        return "no service serves yet"

    async def _commit(self) -> None:
        await self._earlier.write_copy(self._texts)

        store = self._manager.store
        self._is_list_held = False
        await store.flush()
        if store.problem:
            raise BackendError(store.problem, code=ErrorCode.STORAGE_ERROR)

        self._texts = {}
        self._phase = _Phase.COMMITTED
        self._committed.set()
        await self._flush_services()
        log.info("saved state upgraded", code=LogCode.STATE_UPGRADED)

    async def _flush_services(self) -> None:
        for controller in [*self._manager.controllers.values()]:
            await controller.pool.store.flush()

    # The copy

    async def read_earlier_versions(self) -> dict[str, int]:
        """Return the number of each service's newest version from before the upgrade, as long as there is a
        copy. May raise `BackendError`.
        """
        newest = {}
        for name, text in (self._texts or await self._earlier.read_copy()).items():
            if name != STATE_SERVICE_NAME:
                versions = DesiredService.parse(text).versions
                newest[name] = max((version.number for version in versions), default=0)
                await yield_if_needed()
        return newest

    async def revert(self) -> None:
        """Put the earlier state back, and save nothing more. The services keep running.

        Raises:
            ConflictError: There is no copy, or the services have changed too much since it was made.
            BackendError: The state could not be written. The call can be repeated.
        """
        if self._phase is _Phase.REVERTED:
            return
        if self._phase is not _Phase.REVERTING:
            await self.wait_for_commit()
            texts = await self._earlier.read_copy()
            self._check_revertible(texts)
            self._texts = texts
            self._phase = _Phase.REVERTING
            self._is_list_held = True

        # A write that has already begun must not land on the restored state.
        await self._manager.store.flush()
        await self._flush_services()

        # A job that has run since the upgrade must not run again, or count as missed.
        for name, controller in self._manager.controllers.items():
            if name in self._texts and (records := controller.service.desired.to_document().get("cron")):
                self._texts[name] = replace_cron_records(self._texts[name], records)

        await self._earlier.restore(self._texts)
        self._texts = {}
        self._phase = _Phase.REVERTED
        self._context.is_upgrade_reverted = True
        log.warning("upgrade reverted", code=LogCode.STATE_UPGRADE_REVERTED)

    def _check_revertible(self, texts: Texts) -> None:
        """Refuse unless the copy describes what runs now. The earlier release would otherwise switch versions
        without the checks of a rollback, and delete the code of those that it does not know.
        """
        if STATE_SERVICE_NAME not in texts:
            raise _make_refusal("there is no copy of an earlier release's state; restore a backup instead")

        before, now = DesiredServiceList.parse(texts[STATE_SERVICE_NAME]), self._manager.store.desired
        if added := sorted({*now.list_names()} - {*before.list_names()}):
            raise _make_refusal(
                Message(
                    f"the service {added[0]} was added after the upgrade; remove it, and run: ",
                    Command("forget", [added[0]]),
                )
            )
        if changed := sorted(index_by_name(before.services).keys() ^ index_by_name(now.services).keys()):
            raise _make_refusal(
                f"the service {changed[0]} was removed or brought back after the upgrade; undo that first"
            )

        for name, controller in self._manager.controllers.items():
            desired = controller.service.desired
            if desired.in_progress:
                raise _make_refusal(f"the service {name} is being deployed; wait until that has ended")

            # The earlier release resumes a deployment that it has left unfinished, and ends as this one did.
            stored = DesiredService.parse(texts[name]) if name in texts else DesiredService()
            version, expected = stored.current, stored.expected_version
            if expected is not None and expected.number in desired.served:
                version = expected.number

            if desired.current != version:
                problem = f"the service {name} has had another version since the upgrade; "
                if version is None:
                    raise _make_refusal(problem + "restore a backup instead")
                rollback = Command("rollback", [str(version)], controller.service.name)
                raise _make_refusal(Message(problem + "first run: ", rollback))

    async def forget(self, service: str) -> None:
        """Delete the copy if it has the secrets of a service that is gone. May raise `BackendError`."""
        if service in await self._earlier.read_copy():
            await self._earlier.delete_copy()

    async def discard_copy(self) -> None:
        await self._earlier.delete_copy()


def _make_refusal(reason: str) -> ConflictError:
    return ConflictError(
        Message("cannot revert the upgrade: ", reason), code=ErrorCode.UPGRADE_NOT_REVERTIBLE
    )
