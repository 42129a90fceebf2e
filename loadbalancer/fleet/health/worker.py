"""Health checks of workers, which have no port: staying up, or passing the `health-command`."""

import asyncio

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import HEALTH_COMMAND_RETRIES, ProcessSpec
from loadbalancer.errors import BackendError
from loadbalancer.fleet.health.container_healthcheck import wait_for_healthcheck
from loadbalancer.fleet.health.readiness import wait_for_readiness_check
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

STARTUP_INTERVAL_SECONDS = 1.0
"""The longest pause between two runs of the health command while a worker starts."""


async def wait_until_healthy(instance: Instance, worker: ProcessSpec, uptime: float, timeout: float) -> None:
    """Return when a new worker is healthy. The caller watches for its exit.

    Args:
        uptime: Seconds that a worker without a health command must stay up.
        timeout: Seconds within which the health command must pass.

    Raises:
        BackendError: The health command, or a required `healthcheck`, did not pass in time.
    """
    await wait_for_readiness_check(instance, timeout)
    if instance.must_pass_healthcheck:
        await wait_for_healthcheck(instance)

    if not worker.health_command:
        await asyncio.sleep(uptime)
        return
    failure = "it did not finish"
    try:
        async with asyncio.timeout(timeout):
            while (result := await _check(instance, worker)) != "":
                failure = result or failure
                await asyncio.sleep(min(worker.health_interval, STARTUP_INTERVAL_SECONDS))
    except TimeoutError:
        raise BackendError(
            Reason.from_source(failure).wrap(
                f"{instance.identity.hostname} did not pass its health-command within {timeout:g} s: ",
                "; if it needs longer to start, increase start-timeout",
                code=ReasonCode.UNHEALTHY,
            ),
            code=ErrorCode.START_TIMEOUT,
        ) from None


async def wait_until_unhealthy(instance: Instance, worker: ProcessSpec) -> str:
    """Return the reason once a worker has failed its health command several times in a row. Without a health
    command, this never returns.
    """
    if not worker.health_command:
        await asyncio.Future()
    failures = 0
    while True:
        await asyncio.sleep(worker.health_interval)
        if (result := await _check(instance, worker)) is None:
            continue
        failures = failures + 1 if result else 0
        if failures >= HEALTH_COMMAND_RETRIES:
            prefix = f"failed its health-command {failures} times in a row: "
            return Reason.from_source(result).wrap(prefix, code=ReasonCode.UNHEALTHY)


async def _check(instance: Instance, worker: ProcessSpec) -> str | None:
    """Run the health command once. Return why it failed, an empty string if it passed, or None if the backend
    could not run it or a freeze was in its way, which is not the worker's fault.
    """
    if instance.handle is None or instance.handle.check_health is None:
        return None

    started_at = asyncio.get_running_loop().time()
    try:
        async with asyncio.timeout(worker.health_timeout):
            failure = await instance.handle.check_health()
    except TimeoutError:
        failure = f"it did not finish within {worker.health_timeout:g} s (health-timeout)"
    except BackendError:
        return None

    if failure and instance.health.overlaps_freeze_since(started_at):
        return None
    return failure
