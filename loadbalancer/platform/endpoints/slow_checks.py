"""The checks of `/lb/status` that are too slow to run for each request.

A deployment looks into the replicas that it replaces, and probes those that it starts. This release has done
neither for a version that an earlier one has deployed, so the first deployment or backup after an upgrade
could fail without notice. `status` therefore runs the same checks, until such a version is replaced.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from loadbalancer.api.problems import Problem
from loadbalancer.config.services import runs_only_sample_code
from loadbalancer.errors import BackendError
from loadbalancer.platform.backup.unsaved_data import check_unsaved_data
from loadbalancer.platform.control.control import Control
from loadbalancer.platform.control.service_controller import ServiceController
from loadbalancer.platform.deploy.page_checker import check_serving_debug_mode
from loadbalancer.platform.status.problems import (
    describe_debug_mode,
    describe_unchecked_services,
    describe_undeclared_data,
)
from loadbalancer.platform.status.summary import StatusProblem
from loadbalancer.util.time_slicing import yield_if_needed

MAX_AGE_SECONDS = 60.0
"""How long a service's result is reused. The dashboard asks for the status every second."""

WAIT_SECONDS = 5.0
"""How long after the start of the checks a request still waits for them. The engine may hang."""


class _Result(NamedTuple):
    """The problems of a service. They hold while `_get_inputs` returns `inputs`."""

    inputs: object
    checked_at: float
    problems: list[StatusProblem]


class SlowChecks:
    """Runs the checks in one background task, and only while somebody asks for the status."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._earlier_versions: dict[str, int] | None = None
        self._results: dict[str, _Result] = {}
        self._task: asyncio.Task[None] | None = None
        self._deadline = 0.0

    async def list_problems(self) -> list[StatusProblem]:
        """Return the problems of all services, and a warning if some have not been checked yet."""
        clock = asyncio.get_running_loop().time
        if (self._task is None or self._task.done()) and (self._earlier_versions is None or self._list_due()):
            self._task = self._control.tasks.start(self._check_services(), "status checks")
            self._deadline = clock() + WAIT_SECONDS

        if self._task is not None and not self._task.done():
            await asyncio.wait({self._task}, timeout=max(0.0, self._deadline - clock()))

        problems, unchecked = [], []
        for name, controller in self._control.controllers.items():
            if not self._runs_earlier_version(name, controller):
                continue
            if result := self._get_result(name, controller):
                problems += result.problems
            else:
                unchecked.append(name)

        return [*problems, describe_unchecked_services(unchecked)] if unchecked else problems

    def _runs_earlier_version(self, name: str, controller: ServiceController) -> bool:
        newest = (self._earlier_versions or {}).get(name)
        version = controller.service.desired.current_version
        if newest is None or version is None or runs_only_sample_code(version.spec):
            return False
        return (version.replicas_of or version.number) <= newest

    def _get_result(self, name: str, controller: ServiceController) -> _Result | None:
        result = self._results.get(name)
        return result if result and result.inputs == _get_inputs(controller) else None

    def _list_due(self) -> list[str]:
        now = asyncio.get_running_loop().time()
        return [
            name
            for name, controller in self._control.controllers.items()
            if self._runs_earlier_version(name, controller)
            and not (
                (result := self._get_result(name, controller)) and now - result.checked_at < MAX_AGE_SECONDS
            )
        ]

    async def _check_services(self) -> None:
        if self._earlier_versions is None:
            await self._detect_exposed_addresses()
            with suppress(BackendError):  # The services report that the storage fails.
                self._earlier_versions = await self._control.upgrade.read_earlier_versions()

        for name in self._list_due():
            if (controller := self._control.controllers.get(name)) is not None:
                inputs = _get_inputs(controller)
                problems = [*await _check_data(name, controller), *await _check_debug_mode(name, controller)]
                self._results[name] = _Result(inputs, asyncio.get_running_loop().time(), problems)
                await yield_if_needed()

    async def _detect_exposed_addresses(self) -> None:
        """The start of an instance does this, but one that a hot restart has handed over skips that phase."""
        for controller in [*self._control.controllers.values()]:
            for instance in [*controller.pool.replica_set.list_instances()]:
                if instance.is_adopted and not instance.identity.is_worker:
                    await instance.detect_exposed_addresses()


def _get_inputs(controller: ServiceController) -> object:
    service = controller.service
    return service.desired.current, service.effective_config.data, controller.is_open


async def _check_data(name: str, controller: ServiceController) -> list[StatusProblem]:
    unsaved = await check_unsaved_data({name: controller})
    return [
        describe_undeclared_data(name, finding, fails_backup=finding in unsaved.skipped)
        for finding in (*unsaved.skipped, *unsaved.others)
        if finding.cost
    ]


async def _check_debug_mode(name: str, controller: ServiceController) -> list[StatusProblem]:
    service = controller.service
    failed = await check_serving_debug_mode(service.pool.replica_set, service.effective_config)
    return [describe_debug_mode(name, Problem(check.message)) for check in failed]
