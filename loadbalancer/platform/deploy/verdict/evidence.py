"""What a deployment has seen of its old and its new version."""

import math
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.verdict.refused_websockets import WebSocketOutcomes
from loadbalancer.platform.deploy.verdict.stuck_canaries import CanaryFindings
from loadbalancer.routing.failed_attempts import MAX_FAILED_ATTEMPTS

BURST_SECONDS = 2.0
"""A burst consists of a failure and all that follow at the same endpoint within this time."""


class FailedEndpoint(NamedTuple):
    """A kind of failed request. The path has no query."""

    method: str
    path: str
    status: int


@dataclass(slots=True, eq=False)
class EndpointFailures:
    """The failures of both versions at one endpoint. Times are those of the event loop.

    Args:
        new: The number of the new version's failures. Like the other numbers, it may be extrapolated.
        warm_ups: How many of them were the first failure of their instance, and so started no burst.
        first_at: When the new version first failed.
        last_at: When it last failed.
        old: The number of failures in the life of the old instances.
        old_concurrent: How many of them have come since both versions began to serve.
        old_times: When the last of them came.
    """

    new: float = 0
    warm_ups: int = 0
    bursts: int = 0
    burst_started_at: float = -math.inf
    first_at: float = math.inf
    last_at: float = -math.inf
    old: float = 0
    old_concurrent: float = 0
    old_times: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_FAILED_ATTEMPTS))

    def add_new(self, at: float, count: float, *, is_warm_up: bool = False) -> None:
        self.new += count
        self.first_at, self.last_at = min(self.first_at, at), max(self.last_at, at)

        if is_warm_up:
            self.warm_ups += 1
        elif at - self.burst_started_at >= BURST_SECONDS:
            self.bursts += 1
            self.burst_started_at = at

    def add_old(self, at: float, count: float, *, is_concurrent: bool = False) -> None:
        self.old += count
        self.old_concurrent += count if is_concurrent else 0
        self.old_times.append(at)


@dataclass(slots=True)
class FailureHistory:
    """When and where the two versions have failed.

    Args:
        endpoints: The key None stands for all failures whose endpoint is unknown.
        old_lifetime: The requests of the old instances, including those before the deployment.
        old_served_at: When the old version last completed a request, or else when the rollout began.
    """

    endpoints: dict[FailedEndpoint | None, EndpointFailures] = field(default_factory=dict)
    old_lifetime: RequestOutcomes = field(default_factory=RequestOutcomes)
    old_served_at: float = 0.0


@dataclass(frozen=True, slots=True)
class Evidence:
    """The input of a verdict.

    Args:
        old: The requests of the old version, as `VersionStats.get_outcomes` counts them.
        new: The requests of the new version.
        bake: The bake time in seconds. It is 0 in a user's rollback.
        has_old_served: Whether there is an old version that has ever served.
        is_old_down: Whether no replica of the old version could serve when last observed.
        ejection: Which new replica has just been ejected and why, or an empty string.
        has_cut_connections: Whether the rollout has closed connections that clients were still using.
    """

    old: RequestOutcomes = field(default_factory=RequestOutcomes)
    new: RequestOutcomes = field(default_factory=RequestOutcomes)
    history: FailureHistory = field(default_factory=FailureHistory)
    bake: float = 0.0
    has_old_served: bool = True
    is_old_down: bool = False
    ejection: str = ""
    canaries: CanaryFindings = field(default_factory=CanaryFindings)
    websockets: WebSocketOutcomes = field(default_factory=WebSocketOutcomes)
    has_cut_connections: bool = False

    @property
    def may_extend(self) -> bool:
        """Whether failures may extend the monitoring. That is of no use without a version to return to."""
        return self.bake > 0 and self.has_old_served and not self.is_old_down


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A point that a rollout passes only if the verdict is to promote.

    Args:
        is_final: True after the last replacement, and false at the end of the bake time.
        reached_at: When the rollout reached it, in monotonic seconds.
        silent_canaries: The hostnames of the canaries that have been missing heartbeats ever since.
        may_wait: False if the rollout can no longer be held for a doubt.
    """

    is_final: bool
    reached_at: float
    silent_canaries: frozenset[str] = frozenset()
    may_wait: bool = True
