"""Reconciliation loop for all services: runs a controller for each, and assigns routes to their owners.

Every step is derived from the desired state and the controllers' observed progress, never from the command
that changed the state. A load balancer that starts or takes over in the middle of an `apply` therefore
completes it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, suppress
from typing import Any

import structlog

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.services import DEFAULT_SERVICE, ServiceSettings
from loadbalancer.control.change_status import ServiceProgress, is_awaited
from loadbalancer.control.dependencies import collect_needed, list_dependents, order_for_stop
from loadbalancer.control.desired_state import DesiredServices, LoadedConfig, ServiceEntry, index_by_name
from loadbalancer.control.process_context import BalancerProcessContext
from loadbalancer.control.route_cutover import compute_cutover
from loadbalancer.control.service_controller import ServiceController, StartupContext
from loadbalancer.control.service_settings import build_active_service
from loadbalancer.errors import BackendError, EngineUnavailableError, NotLeaderError
from loadbalancer.fleet.model.storage import StateStorage
from loadbalancer.fleet.state.changes import ChangeStage
from loadbalancer.fleet.state.store import StateStore
from loadbalancer.log_codes import LogCode
from loadbalancer.status.summary import ServiceConfigProblem
from loadbalancer.util.fifo_lock import FifoReadWriteLock
from loadbalancer.util.tasks import BackgroundTasks, SupervisedTask, get_task_result
from loadbalancer.util.time_slicing import run_in_steps, yield_if_needed

FAST_POLL_SECONDS = 0.05
"""The interval between checks of the services' progress while a configuration change is waiting for a
service.
"""

SLOW_POLL_SECONDS = 1.0
"""The interval between checks of the services' progress while no configuration change is waiting."""

STARTUP_WAIT_SECONDS = 3.0
"""How long startup waits for the remaining services once one service has started. The wait is limited because
they may be pulling images or running migrations.
"""

log = structlog.get_logger(__name__)


class ServiceManager:
    """Creates, reconfigures and removes a `ServiceController` for each service, so that the services match
    the desired state.

    Args:
        context: The process-wide state, which outlives the leadership term.
        create_controller: Creates the controller of a service.
    """

    def __init__(
        self,
        context: BalancerProcessContext,
        create_controller: Callable[[ServiceEntry, StartupContext | None], ServiceController],
    ) -> None:
        self._context = context
        self._create_controller = create_controller
        self.controllers: dict[str, ServiceController] = {}
        """The controller of each existing service, in the order of the desired state."""
        self.store = StateStore(DesiredServices(), FifoReadWriteLock(), self._apply_state)
        self._accepted: dict[str, ServiceEntry] = {}
        """The entries whose options the next state update will store as active, by service name."""
        self._removed: dict[str, bool] = {}
        """Maps each service that the next state update will drop to whether its versions remain stored."""
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """One lock for each service name, which serializes the operations on that service."""
        self._tasks = BackgroundTasks(BackendError)
        self._loop_task = SupervisedTask(self._run, "services")
        self._changed = asyncio.Event()
        self._startup: StartupContext | None = None
        """The argument of `start` until the start is complete, and None afterwards."""

    @property
    def errors(self) -> list[str]:
        """An error message for each service that cannot reach its desired state."""
        return [
            ServiceConfigProblem.of(name, message)
            for name, controller in self.controllers.items()
            if (message := controller.status.message)
        ]

    @property
    def implicit_service(self) -> str:
        """The name of the service to which an admin request applies if it names none, or "" if there is none.

        The sample service of a new installation keeps its route until the first applied service serves. A
        `deploy` in the meantime is meant for that service, which may be waiting for exactly that.
        """
        if (primary := self._context.registry.primary) is None:
            return ""
        name = primary.service.name
        if (
            name == DEFAULT_SERVICE
            and not self.controllers[name].wanted
            and self.controllers[name].runs_sample
        ):
            return next((other for other, controller in self.controllers.items() if controller.wanted), name)
        return name

    def list_neighbors(self, service: str) -> dict[str, ServiceSpec]:
        """Return the running specs of the other services that are not leaving, by `Fleet.name`."""
        return {
            controller.fleet.name: controller.fleet.running_spec
            for name, controller in self.controllers.items()
            if name != service and not controller.is_leaving
        }

    async def start(self, state: DesiredServices, startup: StartupContext, storage: StateStorage) -> None:
        """Start the services of a desired state. A service that fails to start is retried indefinitely.

        Raises:
            BackendError: No service can start, or the Docker Engine is unreachable.
        """
        self._startup, is_stopping = startup, self._context.shutdown.requested.is_set
        await self.store.update(lambda _: self._compute_first_cutover(state))
        starting = {name: other for name, other in self.controllers.items() if not other.is_leaving}
        pending = {*await self._start_for_each(starting, self._reconcile_service)}
        while pending:
            done, pending = await asyncio.wait(pending, timeout=STARTUP_WAIT_SECONDS)
            for task in done:
                get_task_result(task)
            if any(controller.is_open for controller in starting.values()) and not is_stopping():
                break
        if is_stopping():
            return
        if [*starting] == [DEFAULT_SERVICE] and starting[DEFAULT_SERVICE].lacks_sample_image:
            await self._drop_sample(starting.pop(DEFAULT_SERVICE))
        failed = {name: controller.failure for name, controller in starting.items() if not controller.is_open}
        for name, error in failed.items():
            if len(failed) == len(starting) or isinstance(error, EngineUnavailableError | NotLeaderError):
                raise BackendError(
                    str(error) if name == DEFAULT_SERVICE else f"service {name}: {error}",
                    code=error.code if error else None,
                )
        await self.cut_over()
        await self.store.open(storage)
        self._startup = None
        for name, controller in self.controllers.items():
            if not self._locks[name].locked():  # A service that is still starting attaches its own.
                controller.attach_publisher()
            await yield_if_needed()
        self._loop_task.start()

    async def _drop_sample(self, sample: ServiceController) -> None:
        """Continue without any service. A load balancer that exited could never receive `up` or `apply`."""
        log.warning(
            "starting without a service, because the sample image is missing",
            code=LogCode.CONFIG_WARNING,
            reason=str(sample.failure),
            remedy="run `loadbalancer up` in your project; to skip the sample, start with --empty",
        )
        await self.update((), self.store.desired.given)
        await self._reconcile_service(DEFAULT_SERVICE)

    async def update(self, services: Sequence[ServiceEntry], given: LoadedConfig) -> None:
        """Store the wanted services (see `DesiredServices.with_services`). Call `wait_until_applied`
        afterwards to reconcile them.
        """

        async def change(state: DesiredServices) -> DesiredServices:
            state = state.with_services(services, given).model_copy(update={"recovery": ""})
            return await self._compute_cutover(state)

        await self.store.update(change)

    async def restore(
        self, wanted: Sequence[ServiceEntry], active: Sequence[ServiceEntry], volume_owners: dict[str, str]
    ) -> None:
        """Like `update`, for the services of a backup. They keep the routes and access controls that were
        `active`, because a change may have been incomplete. If the state cannot be saved, nothing changes.
        """
        services = tuple(entry.model_copy(update={"is_new": True}) for entry in active)

        def change(state: DesiredServices) -> DesiredServices:
            owners = state.volume_owners | volume_owners
            return state.with_services(wanted, state.given).model_copy(
                update={"services": services, "volume_owners": owners, "recovery": ""}
            )

        await self.store.update(change, strict=True)

    async def wait_until_applied(
        self, services: Sequence[ServiceEntry], project: str, *, force: bool = False
    ) -> None:
        """Reconcile `services`, and those that `project` has removed. Return when each has its routes, has
        failed, or has been given another entry. A deployment that moves no route may still be running.
        """
        changing = {
            entry.name: entry.compute_fingerprint()
            for entry in services
            if (controller := self.controllers.get(entry.name)) is not None
            and (force or self._locks[entry.name].locked() or controller.status.stage is not ChangeStage.DONE)
        }
        await self._run_for_each(changing, lambda name: self._reconcile_service(name, force=force))
        while True:
            await self.cut_over()
            controllers = filter(None, map(self.controllers.get, changing))
            if not any(
                _is_pending(one) and one.fingerprint == changing[one.active.name] for one in controllers
            ):
                break
            await asyncio.sleep(FAST_POLL_SECONDS)
        leaving = {
            name for name, one in self.controllers.items() if one.is_leaving and one.is_removed_by(project)
        }
        for group in order_for_stop(self.controllers):
            await self._run_for_each([name for name in group if name in leaving], self._reconcile_service)
        await self._log_errors()

    async def cut_over(self, *, force: bool = False) -> None:
        """Make the active options, routes and access controls follow the services' progress.

        Args:
            force: Compute them even if they are the wanted ones, because a version may hold a control.
        """
        state = self.store.desired
        if force or self._accepted or state.services != state.wanted or self.store.is_updating:
            await self.store.update(self._compute_cutover)

    async def forget(self, name: str) -> None:
        """Delete the stored versions of a service that has been removed. See `DesiredServices.check_retired`
        for the errors.
        """
        self.store.desired.check_retired(name)
        async with self._locks[name]:
            self.store.desired.check_retired(name)
            await self._create_controller(ServiceEntry(name=name), None).retire(forget=True)
            await self.store.update(lambda state: state.without_services({name: False}))
        log.info("service forgotten", code=LogCode.SERVICE_PURGED, service=name)

    async def stop_background(self) -> None:
        """Stop the reconciliation loop, and the workers and jobs of all services that none depends on."""
        await self._loop_task.stop()
        await self._tasks.join()
        needed = collect_needed(self.controllers)
        await self._run_for_each(
            [name for name in self.controllers if name not in needed],
            lambda name: self.controllers[name].fleet.stop_background(),
        )

    async def close(self, *, keep: bool, lost_leadership: bool) -> None:
        """Stop the reconciliation loop and close all service controllers, each after those that depend on it.
        See `Fleet.close` for the arguments.
        """
        await self._loop_task.stop()
        should_wait = self._context.shutdown.requested.is_set() and not lost_leadership
        await (self._tasks.join() if should_wait else self._tasks.cancel())
        await self.store.close(lost_leadership=lost_leadership)
        async with AsyncExitStack() as stack:  # A failure in one group does not keep the next from closing.
            for group in reversed(order_for_stop(self.controllers)):
                stack.push_async_callback(
                    self._run_for_each,
                    group,
                    lambda name: self.controllers[name].close(keep=keep, lost_leadership=lost_leadership),
                )

    # Reconciliation

    async def _log_errors(self) -> None:
        for controller in [*self.controllers.values()]:
            await yield_if_needed()
            controller.log_new_failure()

    async def _compute_cutover(self, state: DesiredServices) -> DesiredServices:
        if self._accepted:
            state = state.with_accepted(self._accepted)
            self._accepted = {}
        wanted = index_by_name(state.wanted)

        def get_progress(name: str) -> ServiceProgress:
            if (controller := self.controllers.get(name)) is None:
                return ServiceProgress()
            if (entry := wanted.get(name)) is None or entry is controller.wanted:
                return controller.get_progress(controller.fingerprint)
            return controller.get_progress(entry.compute_fingerprint())  # This update brings the entry.

        return await run_in_steps(compute_cutover(state, get_progress))

    async def _compute_first_cutover(self, state: DesiredServices) -> DesiredServices:
        """Like `_compute_cutover`, but no command waits for the services that a start adds."""
        awaited = {entry.name for entry in state.services if entry.is_new}
        state = await self._compute_cutover(state)
        services = [entry.model_copy(update={"is_new": entry.name in awaited}) for entry in state.services]
        return state.model_copy(update={"services": tuple(services)})

    async def _store_accepted(self, state: DesiredServices) -> DesiredServices:
        # When many services finish at once, the first update covers them all.
        return await self._compute_cutover(state) if self._accepted else state

    async def _apply_state(self) -> None:
        """React to a change of the desired state: create controllers for new services, give the proxy the
        active routes, and then give the controllers their entries. Because of this order, a service is never
        removed while the proxy still routes to it.
        """
        state, context = self.store.desired, self._context
        services = {DEFAULT_SERVICE: ServiceSettings(DEFAULT_SERVICE, context.settings, has_replicas=False)}
        created = {}
        # After a restart, only the stored entries know which files `apply` has read.
        context.withheld_files.update(path for entry in state.wanted for path in entry.secret_files)
        for entry in state.services:
            await yield_if_needed()
            if (controller := self.controllers.get(entry.name)) is None:
                created[entry.name] = self._create_controller(entry, self._startup)
            if controller is not None and controller.active == entry:
                services[entry.name] = controller.service
            else:
                services[entry.name] = build_active_service(entry, context.settings)
        published = [registered.service for registered in context.registry.services.values()]
        # Avoid notifying proxy processes and standbys needlessly.
        if created or [*services.values()] != published:
            await context.registry.set_services_gradually(services.values())
        controllers, wanted = {**self.controllers, **created}, index_by_name(state.wanted)
        self.controllers.clear()
        for entry in state.services:
            controller = self.controllers[entry.name] = controllers[entry.name]
            controller.set_entries(entry, wanted.get(entry.name))
        self._changed.set()

    async def _run(self) -> None:
        """Run the loop that moves routes to their new services, removes unwanted services and retries failed
        steps.
        """
        while True:
            self._changed.clear()
            await self.cut_over()
            due = [name for name, controller in self.controllers.items() if controller.is_due]
            await self._start_for_each(
                [name for name in due if not self._locks[name].locked()], self._reconcile_service
            )
            await self._log_errors()
            await self.store.maintain()
            has_pending = any(map(_is_pending, self.controllers.values()))
            with suppress(TimeoutError):
                async with asyncio.timeout(FAST_POLL_SECONDS if has_pending else SLOW_POLL_SECONDS):
                    await self._changed.wait()

    async def _reconcile_service(self, name: str, *, force: bool = False) -> None:
        """Apply a service's desired options, or remove the service if it is marked for removal."""
        shutdown = self._context.shutdown
        # A term that starts during shutdown must still adopt the containers in order to stop them.
        must_adopt = self._startup is not None and self._context.settings.effective_backend() != "process"
        async with self._locks[name]:
            if (controller := self.controllers.get(name)) is None or (
                shutdown.requested.is_set() and not must_adopt
            ):
                return
            if not controller.is_leaving:
                # Cancelling a start may leak resources, so it gets a grace period to finish first.
                await shutdown.run_with_grace(
                    self._apply(controller, force), self._context.settings.stop_timeout
                )
                if self._startup is None:
                    # The replicas get requests only once the controls that their versions hold are active.
                    await self.store.update(self._store_accepted)
                    controller.attach_publisher()
                return
            if list_dependents(self.controllers, name):
                return  # The loop tries again, because the service is still due.
            error = None
            try:
                keeps_versions = await controller.retire()
                self._removed[name] = keeps_versions
                await self.store.update(self._drop_removed)
            except BackendError as failure:
                error = failure
            if self.controllers.get(name) is controller:  # It is desired again, or its removal failed.
                successor = self.controllers[name] = self._create_controller(controller.active, None)
                successor.inherit_state(controller)
                successor.record_result(error, should_retry=True)

    async def _apply(self, controller: ServiceController, force: bool) -> None:
        entry = await controller.apply(force=force)
        self._accepted[entry.name] = entry

    def _drop_removed(self, state: DesiredServices) -> DesiredServices:
        removed, self._removed = self._removed, {}
        return state.without_services(removed)

    async def _start_for_each(
        self, names: Iterable[str], action: Callable[[str], Coroutine[Any, Any, None]]
    ) -> "list[asyncio.Task[None]]":
        tasks = []
        for name in names:
            with bind_service_name(name):
                tasks.append(self._tasks.start(action(name), f"service {name}"))
            await yield_if_needed()
        return tasks

    async def _run_for_each(
        self, names: Iterable[str], action: Callable[[str], Coroutine[Any, Any, None]]
    ) -> None:
        """Run `action` concurrently for each named service. Wait until all calls have finished, and then
        raise the first error, if any.
        """
        if tasks := await self._start_for_each(names, action):
            await asyncio.wait(tasks)
        for task in tasks:
            get_task_result(task)


def _is_pending(controller: ServiceController) -> bool:
    """Return whether a service is about to begin serving or to get a route."""
    wanted = controller.wanted
    is_waiting = wanted is not None and is_awaited(controller.active, wanted)
    return is_waiting and controller.status.stage is ChangeStage.RUNNING


def bind_service_name(service: str) -> AbstractContextManager[None]:
    """Add the service name to all log records inside the `with` block and in tasks started there."""
    return structlog.contextvars.bound_contextvars(
        **({} if service == DEFAULT_SERVICE else {"service": service})
    )
