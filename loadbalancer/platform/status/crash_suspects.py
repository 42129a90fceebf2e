"""Names the requests that were in flight at several crashes of a service's replicas.

A request that another replica has then served is left out. Other innocent requests are in flight at crashes
too, so this only states the fact. It changes no routing.
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import structlog

from loadbalancer.api.commands import Command
from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import Remedies, Remedy
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.status.summary import Severity, StatusProblem
from loadbalancer.telemetry.counters import Counters, DroppedRequest
from loadbalancer.telemetry.paths import mask_identifiers
from loadbalancer.util.clock_and_random import wall_time

_MIN_CRASHES = 3
"""A request is named once it was in flight at this many recent crashes."""

_MAX_RECENT_CRASHES, _RECENT_SECONDS = 10, 3600.0
"""The recent crashes are the last ones, up to this number and age."""

_MAX_DETECTION_SECONDS = 10.0
"""How far apart the close of a connection and the report of the crash can be. A busy engine takes seconds."""

_MAX_NAMED_REQUESTS = 3

_HANG_CODES = {
    ReasonCode.CONTAINER_PAUSED,
    ReasonCode.HEALTH_CHECK_BAD_STATUS,
    ReasonCode.HEALTH_CHECK_TIMEOUT,
    ReasonCode.STUCK,
    ReasonCode.UNHEALTHY,
}
"""The reasons for which the load balancer ends a replica that still runs. The request that has caused a hang
has usually timed out by then, so only innocent ones are in flight.
"""

log = structlog.get_logger(__name__)


class _Crash(NamedTuple):
    at: float
    replica: str
    version: int


class CrashSuspects:
    """Compares the crashes of one service with the requests that its replicas have dropped."""

    def __init__(self, service: Service, counters: Counters) -> None:
        self._pool = service.pool
        self._dropped = counters.dropped_requests
        self._crashes: deque[_Crash] = deque(maxlen=_MAX_RECENT_CRASHES)
        self._logged: set[str] = set()
        self._last_checked: tuple[_Crash, DroppedRequest] | None = None

    def record_crash(self, replica: Replica, reason: str = "") -> None:
        if Reason.from_source(reason).code in _HANG_CODES:
            return

        # An external server that goes down may have been stopped on purpose.
        if not replica.is_worker and not replica.failed_version.spec.upstream:
            self._crashes.append(_Crash(wall_time(), replica.hostname, replica.failed_version.number))

    def discard_crash(self, replica: Replica) -> None:
        """Forget the crash that a replica has just had, because a user has caused it on purpose."""
        if self._crashes and self._crashes[-1].replica == replica.hostname:
            self._crashes.pop()

    def clear(self) -> None:
        self._crashes.clear()

    def log_new(self) -> None:
        """Log the requests that were in flight at several crashes, if one of them is new."""
        crashes = self._list_recent_crashes()
        if len(crashes) < _MIN_CRASHES:
            self._logged.clear()
            return

        # This runs every second, and only a new crash or a new dropped request can bring news.
        if not self._dropped or self._last_checked == (crashes[-1], self._dropped[-1]):
            return
        self._last_checked = crashes[-1], self._dropped[-1]

        suspects = _find_suspects(crashes, self._dropped)
        if unlogged := {name for name, _ in suspects} - self._logged:
            self._logged |= unlogged
            log.warning(
                "the same request was in flight at several crashes",
                code=LogCode.CRASHING_REQUEST_SUSPECTED,
                reason=_describe(suspects, len(crashes)),
                remedy=self._suggest_remedy(),
                **({"service": self._pool.name} if self._pool.name else {}),
            )

    def find_warning(self, service: str) -> StatusProblem | None:
        """Return the warning for the status of `service`, or None if no request stands out."""
        crashes = self._list_recent_crashes()
        suspects = _find_suspects(crashes, self._dropped)
        if not suspects:
            return None

        title = f"the same request was in flight at several crashes of {self._pool.name or 'the service'}"
        trouble = _describe(suspects, len(crashes))
        return StatusProblem(Severity.WARN, title, trouble, self._suggest_remedy(), services=(service,))

    def _list_recent_crashes(self) -> list[_Crash]:
        """Leave out the crashes of other versions, because the current one may have fixed or blocked them."""
        version, oldest = self._pool.version, wall_time() - _RECENT_SECONDS
        if version is None:
            return []
        return [crash for crash in self._crashes if crash.version == version.number and crash.at > oldest]

    def _suggest_remedy(self) -> str:
        logs = Command("logs", service=self._pool.name)
        return Remedies(
            Remedy("a popular or slow page may only have been in flight by chance; to check, run", logs),
            "until it is fixed, the option `private` can block the path and all below it; a final /* blocks "
            "the parent path too",
        )


def _find_suspects(crashes: Sequence[_Crash], dropped: Iterable[DroppedRequest]) -> list[tuple[str, int]]:
    """Return the requests that were in flight at most crashes, such as "GET /orders/*", with their counts."""
    # A replica can crash again within seconds, so a request belongs only to the nearest crash.
    pairs: set[tuple[str, _Crash]] = set()
    for request in dropped:
        distances = [
            (abs(crash.at - request.at), crash) for crash in crashes if crash.replica == request.replica
        ]
        if distances:
            seconds, crash = min(distances)
            if seconds <= _MAX_DETECTION_SECONDS:
                pairs.add((f"{request.method} {mask_identifiers(request.path)}", crash))

    counts = Counter(sorted(name for name, _ in pairs))
    return [(name, count) for name, count in counts.most_common(_MAX_NAMED_REQUESTS) if count >= _MIN_CRASHES]


def _describe(suspects: Sequence[tuple[str, int]], crashes: int) -> str:
    return "; ".join(
        f"{name} was in flight at {count} of the last {crashes} crashes" for name, count in suspects
    )
