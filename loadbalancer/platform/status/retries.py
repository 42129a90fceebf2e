"""Counts a service's recent retries and hedges. No I/O."""

from collections import Counter, deque
from dataclasses import dataclass

from loadbalancer.telemetry.rates import SAMPLES_PER_MINUTE


@dataclass(frozen=True, slots=True)
class RetryCounts:
    """The further attempts in a time window. `after_status` is the part of `retries` due to `retry-on`."""

    retries: int = 0
    after_status: int = 0
    hedges: int = 0


class RetryWindow:
    """Keeps a minute of samples of `totals`, which has the number of further attempts for each reason."""

    def __init__(self, totals: Counter[str]) -> None:
        self._totals = totals
        self._samples = deque([totals.copy()], maxlen=SAMPLES_PER_MINUTE + 1)

    def record_sample(self) -> None:
        self._samples.append(self._totals.copy())

    def get_counts(self, samples: int = SAMPLES_PER_MINUTE) -> RetryCounts:
        """Return the counts over the last `samples` samples, which are about one second apart."""
        counts = self._samples[-1] - self._samples[max(0, len(self._samples) - 1 - samples)]
        return RetryCounts(counts.total() - counts["hedge"], counts["status"], counts["hedge"])
