"""Names a slow policy file in the log.

Its function runs in the event loop. While it does, all requests and heartbeats wait, and the rest of the log
shows only their timeouts.
"""

import functools
from dataclasses import dataclass

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.routing.policy_file import PickFunction, PolicyFile, ReplicaView, get_pick_function
from loadbalancer.util.clock_and_random import precise_time

SLOW_CALL_SECONDS = 0.01

SLOW_STREAK_SECONDS = 0.15
"""A policy is reported once consecutive slow calls have taken this long in all. A busy machine can interrupt
any single call for a shorter time.
"""

log = structlog.get_logger(__name__)


@dataclass(frozen=True)
class TimedPolicyFile(PolicyFile):
    """A policy file whose function logs one warning if it is slow."""

    def load(self) -> PickFunction:
        function = get_pick_function(PolicyFile(self.path, self.source))
        streak_seconds = 0.0
        is_reported = False

        @functools.wraps(function)
        def pick(key: str, replicas: list[ReplicaView]) -> object:
            nonlocal streak_seconds, is_reported

            started_at = precise_time()
            try:
                return function(key, replicas)
            finally:
                seconds = precise_time() - started_at
                streak_seconds = streak_seconds + seconds if seconds >= SLOW_CALL_SECONDS else 0.0
                if streak_seconds >= SLOW_STREAK_SECONDS and not is_reported:
                    is_reported = True
                    self._report(seconds)

        return pick

    def _report(self, seconds: float) -> None:
        log.warning(
            "the policy is slow",
            code=LogCode.POLICY_SLOW,
            reason=f"{self.path}: a call of pick took {seconds:.2f} s, "
            "and all requests and heartbeats had to wait for it",
            remedy="do not sleep, use the network or loop for long in pick; this is logged only once",
        )
