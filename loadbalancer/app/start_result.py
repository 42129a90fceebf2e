"""Tells the container's health check whether the start has succeeded, for `docker compose up --wait`.

The file appears once the start has succeeded or failed. It holds the reason for a failure, and is empty after
a success. A failure can still turn into a success, which is final.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.status.ready_announcement import has_failed_change, is_serving, is_starting
from loadbalancer.util.private_files import write_atomically

START_FILE_VARIABLE = "LOADBALANCER_START_FILE"

POLL_SECONDS = 0.2

log = structlog.get_logger(__name__)


def judge_start(services: Iterable[Service]) -> str | None:
    """Return why the start has failed, "" if it has succeeded, or None while it is in progress."""
    # A project's own `up` reports on its services.
    configured = [service for service in services if not service.effective_config.project]

    if any(is_starting(service) or _is_opening(service) for service in configured):
        return None
    if not all(is_serving(service.pool) for service in configured):
        return "a service cannot start its replicas; the log says why"
    if any(map(has_failed_change, configured)):
        return "the change has failed, and the last good version serves; the log says why"
    return ""


def _is_opening(service: Service) -> bool:
    """Return whether a service has neither its first version nor a failure yet."""
    return Reason.from_source(service.problem).code is ReasonCode.NOT_STARTED


async def record_start_result(get_services: Callable[[], Mapping[str, Service] | None], file: Path) -> None:
    """Keep `file` up to date until the start has succeeded. A standby's start succeeds at once."""
    recorded = None
    while True:
        result = judge_start((get_services() or {}).values())
        if result is not None and result != recorded:
            recorded = result
            await asyncio.to_thread(_write_result, file, result)

        if result == "":
            return
        await asyncio.sleep(POLL_SECONDS)


def _write_result(file: Path, result: str) -> None:
    try:
        write_atomically(file, result.encode())
    except OSError as error:
        log.error(
            "container health check will fail",
            code=LogCode.CONTAINER_HEALTH_CHECK_MISCONFIGURED,
            reason=str(error),
        )
