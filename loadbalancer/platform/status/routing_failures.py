"""Reports the mistakes that requests meet in a service's ring file or policy file.

The proxy processes only record them. Logging them here gives one line, however many processes there are.
"""

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.options.requests import RequestOptions
from loadbalancer.routing.routing_file import RoutingFile
from loadbalancer.telemetry.counters import Counters, RoutingFailure
from loadbalancer.util.clock_and_random import wall_time

RECENT_SECONDS = 60.0
"""How long the status shows a mistake after the last request that has met it."""

log = structlog.get_logger(__name__)


class RoutingFailureReporter:
    """Logs each mistake of one service once, and finds the one that its status shows."""

    def __init__(self, service: str, counters: Counters) -> None:
        self._service = service
        self._failures = counters.routing_failures
        self._logged: set[tuple[int, str]] = set()

    def log_new(self) -> None:
        for failure in self._failures.values():
            if (failure.checksum, failure.summary) in self._logged:
                continue

            self._logged.add((failure.checksum, failure.summary))
            log.error(
                "cannot route a request",
                code=LogCode.ROUTING_FILE_FAILED,
                reason=failure.detail,
                remedy="fix the file, then run `apply` or restart; this mistake is logged only once",
                **({"service": self._service} if self._service else {}),
            )

    def find_current(self, options: RequestOptions) -> RoutingFailure | None:
        """Return the latest recent mistake in a file that is still in use, or None."""
        checksums = [
            file.checksum for file in (options.policy, options.ring) if isinstance(file, RoutingFile)
        ]
        current = [
            failure
            for failure in self._failures.values()
            if failure.checksum in checksums and wall_time() - failure.at < RECENT_SECONDS
        ]
        return max(current, key=lambda failure: failure.at, default=None)
