"""How a pool waits for the services that it depends on. `platform.control.dependencies` observes them."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules.reason_codes import Reason

POLL_SECONDS = 0.1

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class DependencyState:
    """What a pool needs to know about a service that it depends on.

    Args:
        is_healthy: Whether each process type that should run has a healthy replica.
        is_changing: Whether a deployment is about to replace replicas.
        failure: Why the service is not healthy, or an empty string if it is still on its first attempt.
    """

    name: str
    is_healthy: bool
    is_changing: bool = False
    failure: str = ""


ListDependencies = Callable[[], list[DependencyState]]


async def wait_for_dependencies(
    list_dependencies: ListDependencies,
    timeout: float,
    *,
    is_command: bool = False,
    report: Callable[[Reason], None] = lambda reason: None,
) -> None:
    """Wait until all dependencies are healthy.

    A dependency's own timeouts limit its first attempt, which may include pulling an image. `timeout` counts
    from its first failure.

    Args:
        is_command: Whether a command such as a migration is waiting. It is not retried, so it also waits for
            a deployment that would restart its database.
        report: Gets the reason for the wait whenever it changes.

    Raises:
        BackendError: A dependency has not recovered within `timeout` seconds.
    """
    clock = asyncio.get_running_loop().time
    deadline = math.inf
    reported = ""
    while awaited := [
        state for state in list_dependencies() if not state.is_healthy or (is_command and state.is_changing)
    ]:
        if (names := ", ".join(state.name for state in awaited)) != reported:
            reported = names
            log.info("waiting for dependencies", code=LogCode.DEPENDENCY_AWAITED, dependencies=names)
            report(Reason(f"waiting for {names} (depends-on)", ErrorCode.DEPENDENCY_UNAVAILABLE))
        if failed := next((state for state in awaited if state.failure), None):
            deadline = min(deadline, clock() + timeout)
            if clock() >= deadline:
                raise BackendError(
                    f"it depends on the service {failed.name}, which is not healthy: {failed.failure}",
                    code=ErrorCode.DEPENDENCY_UNAVAILABLE,
                )
        await asyncio.sleep(POLL_SECONDS)
