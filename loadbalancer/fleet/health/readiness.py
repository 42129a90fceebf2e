"""Waits for the readiness check that a backend may give a new instance, before its other health checks."""

import asyncio

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

RETRY_SECONDS = 0.5


async def wait_for_readiness_check(instance: Instance, timeout: float) -> None:
    """Return once `InstanceInspector.check_ready` has passed, or at once if the instance has none. The caller
    watches for the instance's exit.

    Raises:
        BackendError: The check has not passed within `timeout` seconds, or never will.
    """
    if instance.handle is None or (check := instance.handle.check_ready) is None:
        return
    failure = "its check did not finish"
    try:
        async with asyncio.timeout(timeout):
            while result := await check():
                failure = result
                instance.report_problem(Reason.from_source(failure).wrap("not ready yet: "))
                await asyncio.sleep(RETRY_SECONDS)
    except TimeoutError:
        reason = Reason.from_source(failure)

        # Until the timeout, a closed port is no sign of a wrong address.
        advice = "; if it needs longer to start, increase start-timeout"
        if reason.code is ReasonCode.PORT_UNREACHABLE:
            advice += "; otherwise it must listen on all addresses (0.0.0.0)"

        raise BackendError(
            reason.wrap(f"{instance.identity.hostname} was not ready within {timeout:g} s: ", advice),
            code=ErrorCode.START_TIMEOUT,
        ) from None
    instance.report_problem("")
