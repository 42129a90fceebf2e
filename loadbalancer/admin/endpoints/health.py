"""The endpoint `/lb/health`, with which Docker, Swarm or a front proxy checks the load balancer itself.

A failed check takes the entire load balancer out of service. The check therefore passes as long as at least
one service is ready, and also while there is no service.

A load balancer that takes the place of a Compose service stands for that service in `docker compose ps`. Its
container therefore asks with `?strict`, which fails where the service's own container would not be healthy.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from quart import Quart, Response, request
from quart_schema import document_response

from loadbalancer.admin.common.response_schemas import (
    MessageResponse,
)
from loadbalancer.admin.common.responses import success_response, to_quart_response
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.replicas import ProcessTypeState
from loadbalancer.local_response import failure_response
from loadbalancer.routing.snapshot import SnapshotSource


@dataclass(frozen=True, slots=True)
class Readiness:
    """Whether a service can accept requests, and the message that `/lb/health` reports for it."""

    is_ready: bool
    message: str


class HealthDiagnosis(Protocol):
    """What `/lb/health` takes from the diagnosis of a service."""

    @property
    def state(self) -> str:
        """The overall status."""

    @property
    def problem(self) -> str:
        """What is wrong, or an empty string."""

    @property
    def hint(self) -> str:
        """The suggested fix."""

    @property
    def is_unhealthy(self) -> bool:
        """Whether every web replica in rotation fails the `healthcheck` of its Compose service."""


def get_readiness(source: SnapshotSource, problem: str = "") -> Readiness:
    """Return whether a service is ready. It is ready if it has a replica in rotation, serves only static
    files, or is busy, asleep or in maintenance mode.

    Args:
        source: Publishes the service's routing snapshots.
        problem: Why replicas cannot be replaced or none is in rotation; empty if there is no known problem. A
            sleeping service with a problem is not ready.
    """
    snapshot = source.snapshot
    if snapshot.maintenance:  # Stay ready, or clients would never reach the maintenance page.
        return Readiness(True, "maintenance: requests get 503")
    if snapshot.upstreams and snapshot.paused:
        remaining = max(0.0, snapshot.paused_until - asyncio.get_running_loop().time())
        return Readiness(True, f"paused: requests wait, at most {remaining:.0f} s more")
    if snapshot.busy:
        return Readiness(True, "busy: every replica has a long request or hangs, so new requests wait")

    # The message stays `serving` while a service is impaired, because monitoring scripts test for that exact
    # text.
    if snapshot.upstreams:
        return Readiness(True, f"serving; no replica can be replaced: {problem}" if problem else "serving")
    if source.asleep and not problem:
        return Readiness(True, "asleep: a request wakes the service")
    if snapshot.static is not None and not (snapshot.static.needs_replicas or source.expects_upstream):
        return Readiness(True, "serving")
    return Readiness(
        False, f"no replica is in rotation: {problem}" if problem else "no replica is in rotation"
    )


def get_worker_readiness(processes: Sequence[ProcessTypeState], problem: str = "") -> Readiness:
    """Return whether a service without a web process is ready. It is while a worker is up. One that needs no
    worker, such as a service with only cron jobs, is ready unless it has a `problem`.
    """
    if any(process["up"] for process in processes):
        return Readiness(True, "working")
    if problem or any(process["desired"] for process in processes):
        return Readiness(False, f"no worker is up: {problem}" if problem else "no worker is up")
    return Readiness(True, "idle: no worker is needed")


def combine_readiness(services: Sequence[Readiness]) -> Readiness:
    """Return the overall readiness of the load balancer, which is ready if at least one of `services` is.

    The message names no service, because `/lb/health` requires no token.
    """
    serving = [readiness for readiness in services if readiness.is_ready]
    if len(serving) in (0, len(services)):
        return services[0]
    down = len(services) - len(serving)
    return Readiness(True, f"{serving[0].message}; {down} of {len(services)} services cannot be served")


def apply_strict_rules(readiness: Readiness, diagnosis: HealthDiagnosis | None) -> Readiness:
    """Return the readiness for `?strict`, given the diagnosis of the service, or None if there is none."""
    if diagnosis is None:
        return Readiness(False, readiness.message)
    if diagnosis.is_unhealthy:
        return Readiness(False, "serving, but every replica fails its healthcheck")
    return readiness


def add_health_endpoint(
    app: Quart,
    services: Callable[[], Sequence[Readiness]],
    role: str,
    get_diagnosis: Callable[[], HealthDiagnosis | None] | None = None,
) -> None:
    """Register `/lb/health`.

    Args:
        app: The application to register the route with.
        services: Returns the readiness of the service that the request names, or of all services.
        role: The failover role of this load balancer, or an empty string without failover.
        get_diagnosis: Returns the problem and the suggested fix that are added to a response about a single
            service. None disables these fields.
    """
    suffix = f" ({role})" if role else ""

    @app.get("/lb/health")
    @document_response(MessageResponse)
    async def health() -> Response:
        """Report whether any service is ready, whether requests are paused, and the failover role.

        With `?strict`, the status is also 503 while there is no service, or while every replica fails the
        `healthcheck` of its Compose service.
        """
        results = services()
        overall = combine_readiness(results)
        diagnosis = get_diagnosis() if len(results) == 1 and get_diagnosis is not None else None
        if "strict" in request.args and len(results) == 1 and get_diagnosis is not None:
            overall = apply_strict_rules(overall, diagnosis)

        if overall.is_ready:
            response = success_response(overall.message + suffix)
        else:
            response = to_quart_response(
                failure_response(
                    503, overall.message + suffix, (("Retry-After", "1"),), code=ErrorCode.SERVICE_UNAVAILABLE
                )
            )

        if diagnosis is not None and diagnosis.problem:
            # Programs compare the message, so the diagnosis goes into separate fields.
            details = {"state": diagnosis.state, "trouble": diagnosis.problem, "remedy": diagnosis.hint}
            response.set_data(json.dumps({**await response.get_json(), **details}))
        return response
