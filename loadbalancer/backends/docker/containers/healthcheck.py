"""Decides which containers to replace based on the image's `HEALTHCHECK`, which the Docker Engine runs.

Heartbeats show whether a replica responds. A `HEALTHCHECK` may detect more problems, but it may also be
broken, for example by calling a missing program or an unreachable service. Its failures therefore count only
after it has passed in some container of the same image.

If the check fails in all containers, only one replica is replaced at first, as with heartbeats. If the
replacement is healthy, the other replicas are replaced too, unless their next check passes. A busy replica
(see `fleet.rules.health.busy_detection`) cannot respond to checks, so only failures after it has finished its
work count.

A container from a template is never replaced for its check (see `fleet.health.container_healthcheck`).
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.containers.config import LABEL_HOSTNAME, get_labels
from loadbalancer.backends.docker.engine_types import ContainerDetails

HEALTHY, UNHEALTHY = "healthy", "unhealthy"
"""Values of `State.Health.Status` in the Engine API. The third is `starting`."""

UNKNOWN = "unknown"
"""The status of a container that the engine reports as unhealthy although too few checks have failed.

The engine does that from a pause, as by `docker commit`, until a check passes. If the checks fail instead, it
sends no event, because the status does not change.
"""

DEFAULT_RETRIES = 3

SUSPECT_TIMEOUT_SECONDS = 300.0
"""When all containers are unhealthy, one replica is replaced as a test. This is how long to wait for that
replica to recover before trying another.
"""

MAX_OUTPUT_CHARS = 200
"""Maximum length of the health check output that is logged."""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class ContainerHealth:
    """A container's health, as reported by the engine.

    Args:
        container: The container id.
        image: The image id.
        status: `healthy`, `unhealthy`, `starting` or `unknown`, or empty if there is no health check.
        failing_streak: The number of consecutive failed checks.
        has_passed: Whether any recent check passed.
        output: The output of the last check.
    """

    container: str
    hostname: str
    image: str
    status: str = ""
    failing_streak: int = 0
    has_passed: bool = False
    output: str = ""


def parse_health(details: ContainerDetails) -> ContainerHealth:
    """Return the health status from a container's inspect data."""
    health = details["State"].get("Health") or {}
    status = health.get("Status", "")
    checks = health.get("Log") or ()
    failing_streak = health.get("FailingStreak", 0)
    retries = (details["Config"].get("Healthcheck") or {}).get("Retries") or DEFAULT_RETRIES
    if status == UNHEALTHY and failing_streak < retries:
        status = UNKNOWN
    return ContainerHealth(
        details["Id"],
        get_labels(details).get(LABEL_HOSTNAME, ""),
        details["Image"],
        "" if status == "none" else status,
        failing_streak,
        status == HEALTHY or any(check["ExitCode"] == 0 for check in checks),
        str(checks[-1]["Output"]).strip()[:MAX_OUTPUT_CHARS] if checks else "",
    )


class HealthcheckEvaluator:
    """Decides which containers to replace because their Docker `HEALTHCHECK` fails. The module docstring
    gives the rules.
    """

    def __init__(self) -> None:
        self._passing_images: set[str] = set()
        """The IDs of the images whose `HEALTHCHECK` has passed at least once."""
        self._warned_images: set[str] = set()
        """The IDs of the images that have already caused a warning that their `HEALTHCHECK` has never passed.
        """

        self._suspect = ""
        """The hostname of the replica that is replaced as a test when all containers are unhealthy."""
        self._suspect_seen_at = -math.inf
        self._deferred: dict[str, int] = {}
        """The number of consecutive failed checks, by container ID, for each unhealthy container whose
        replacement was postponed.
        """
        self._busy_failures: dict[str, float] = {}
        """For each container, the number of failed health checks that are ignored because it was busy with a
        request.
        """

        self.needs_recheck = False
        """Whether `select_for_replacement` should be called again even if no health status changes, because
        it postponed a replacement, or a status is `UNKNOWN`.
        """

    def select_for_replacement(
        self, containers: Sequence[ContainerHealth], now: float, busy: Collection[str] = ()
    ) -> list[ContainerHealth]:
        """Return the containers to replace now.

        Args:
            containers: The health of all running replica containers.
            now: The current time in seconds.
            busy: The ids of the containers that are unresponsive because they are processing a request.
        """
        self._passing_images.update(health.image for health in containers if health.has_passed)
        unhealthy = [health for health in containers if health.status == UNHEALTHY]

        # A busy container cannot respond to checks, so all its failures are ignored. Once it is idle, its
        # failures so far stay ignored, and only a further one counts.
        self._busy_failures = {
            health.container: math.inf if health.container in busy else health.failing_streak
            for health in unhealthy
            if health.container in busy
            or health.failing_streak <= self._busy_failures.get(health.container, -1)
        }
        failing = [
            health
            for health in unhealthy
            if health.image in self._passing_images and health.container not in self._busy_failures
        ]

        for health in unhealthy:
            if health.image not in self._passing_images and health.image not in self._warned_images:
                self._warned_images.add(health.image)
                log.warning(
                    "health check ignored",
                    code=LogCode.HEALTH_CHECK_IGNORED,
                    replica=health.hostname,
                    reason="the image's HEALTHCHECK has never passed, so only heartbeats are used",
                    output=health.output,
                    remedy="fix or remove the HEALTHCHECK",
                )

        # If any container is healthy or has no check, the fault lies with the failing ones. Otherwise the
        # cause may be a service that they all depend on, so only one is replaced, as a test.
        if any(
            not health.status or (health.status == HEALTHY and not health.failing_streak)
            for health in containers
        ):
            # Deferred containers get one more check, because the problem may be over for them too.
            chosen = [
                health for health in failing if health.failing_streak != self._deferred.get(health.container)
            ]
        else:
            self._choose_suspect(containers, failing, now)
            chosen = [health for health in failing if health.hostname == self._suspect]

        self._deferred = {
            health.container: health.failing_streak for health in unhealthy if health not in chosen
        }
        has_unknown = any(health.status == UNKNOWN for health in containers)
        self.needs_recheck = len(chosen) < len(failing) or bool(self._busy_failures) or has_unknown
        return chosen

    def _choose_suspect(
        self, containers: Sequence[ContainerHealth], failing: Sequence[ContainerHealth], now: float
    ) -> None:
        if any(health.hostname == self._suspect for health in containers):
            self._suspect_seen_at = now
        elif failing and now - self._suspect_seen_at > SUSPECT_TIMEOUT_SECONDS:
            self._suspect, self._suspect_seen_at = failing[0].hostname, now
            if len(containers) > 1:
                log.warning(
                    "replacement deferred",
                    code=LogCode.REPLACEMENT_DEFERRED,
                    reason="all replicas are failing their health checks, so only one is replaced for now",
                    replica=self._suspect,
                    output=failing[0].output,
                )
