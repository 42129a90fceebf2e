"""The commands of the leader's control plane, and the state that they share."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.services import ServiceSettings
from loadbalancer.errors import BackendError, LoadBalancerError, ShuttingDownError
from loadbalancer.fleet.model.backend import FullBackend
from loadbalancer.fleet.model.container_data import KeptContainer
from loadbalancer.platform.control.config_commands import ConfigCommands
from loadbalancer.platform.control.ended_work import EndedWorkLog
from loadbalancer.platform.control.forgetting import ForgetCommand
from loadbalancer.platform.control.planner import Planner
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.platform.control.rollback_commands import RollbackCommands
from loadbalancer.platform.control.service_manager import ServiceManager
from loadbalancer.platform.control.state_upgrade import StateUpgrade
from loadbalancer.platform.state.config_file import find_config_file
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry
from loadbalancer.platform.status.summary import StatusProblem
from loadbalancer.util.tasks import BackgroundTasks, get_task_result

T = TypeVar("T")

KEPT_DATA_TIMEOUT_SECONDS = 2.0
"""`status` must still respond if the engine hangs."""


class Control:
    """What the admin routes call during one leadership term.

    A route that changes the services passes its command to `run`:

        result = await control.run(control.config.down(project, names))

    Args:
        find_platform: Returns the platform for which images must be built.
        make_backend: Creates the backend that runs a service's replicas.
    """

    def __init__(
        self,
        context: BalancerProcessContext,
        manager: ServiceManager,
        upgrade: StateUpgrade,
        find_platform: Callable[[], Awaitable[str]],
        make_backend: Callable[[ServiceSettings], FullBackend],
    ) -> None:
        self.context = context
        self.manager = manager
        self.upgrade = upgrade
        self._make_backend = make_backend
        self.controllers = manager.controllers
        self.planner = Planner(context, manager, make_backend)
        self.config = ConfigCommands(context, manager, find_platform, self.planner)
        self.rollbacks = RollbackCommands(manager, self.config, self.planner, context.shutdown)
        self.forgetting = ForgetCommand(manager, self._make_closed_backend)
        self.ended_work = EndedWorkLog(self.controllers)
        self.tasks = BackgroundTasks(LoadBalancerError)
        """The commands in progress. They are cancelled when the term ends."""
        self.startup_problems: list[StatusProblem] = []
        """The problems that the start of the control plane has found."""

    @property
    def desired(self) -> DesiredServiceList:
        """The desired state of the list of services."""
        return self.manager.store.desired

    def list_config_errors(self) -> list[str]:
        """Return the errors that keep all or part of the configuration from being applied."""
        # An invalid file outdates a refusal.
        refusals = [self.context.config_error] if self.context.config_error else self.config.refusals
        return refusals + self.config.reload_errors + self.manager.errors

    def find_config_file(self) -> str:
        return find_config_file(self.desired, self.context.configuration.file)

    def _make_closed_backend(self, service: str) -> FullBackend:
        return self._make_backend(ServiceEntry(name=service).build_settings(self.context.settings))

    async def list_kept_data(self) -> list[KeptContainer]:
        """Return the stopped containers with data, or none if the engine fails, which `status` reports."""
        if self.context.settings.effective_backend() == "docker":
            with suppress(BackendError, TimeoutError):
                async with asyncio.timeout(KEPT_DATA_TIMEOUT_SECONDS):
                    return await self._make_closed_backend(DEFAULT_SERVICE).list_kept_data()
        return []

    async def run(self, command: Coroutine[Any, Any, T]) -> T:
        """Run a command in a task of its own, so that a client that disconnects does not cancel it.

        Raises:
            ShuttingDownError: The leadership term has ended first.
        """
        task = self.tasks.start(command, "configuration change")
        await asyncio.wait({task})
        if task.cancelled():
            raise ShuttingDownError(
                "this load balancer is no longer the leader; the next leader will continue the change",
                code=ErrorCode.NOT_ACTIVE,
            )
        return get_task_result(task)
