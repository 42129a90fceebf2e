"""Likelihood-ratio test for whether one group of requests fails more often than another. No I/O.

The rates are compared repeatedly as requests arrive, so a test with a 5 % false positive rate would soon
blame a version or a replica by chance. This test computes how much likelier the observed counts are under two
separate failure rates than under one shared rate. It remains valid for small samples and rare failures, where
standard errors are underestimated.

Each row summarizes 4,000 simulated deployments of 30 s, with 20 requests per second to the new version and 40
to the old one:

    failure rate (old, new)   rolled back   requests until rollback (median, 95th percentile)
     1 %, 1 %                  0.1 %
     3 %, 3 %                  1.1 %
    10 %, 10 %                 2.5 %
    30 %, 30 %                 1.5 %
     1 %, 10 %                 100 %        62, 154
     0 %, 33 %                 100 %        20, 22
    10 %, 33 %                 100 %        36, 92
"""

import math
from dataclasses import dataclass

from loadbalancer.routing.upstream import Upstream

MIN_SAMPLE_SIZE = 20
"""Minimum number of requests before a failure rate is evaluated."""

FAILURE_RATE_MARGIN = 0.05
"""A failure rate counts as higher than another only if the difference exceeds this value (0.05 is five
percentage points).
"""


@dataclass(frozen=True, slots=True)
class RequestOutcomes:
    """The numbers of successful and failed requests of a version or a replica.

    Args:
        successes: Requests with a response status below 500.
        failures: Requests with a status of 500 or above, or with no response.
    """

    successes: int = 0
    failures: int = 0

    @classmethod
    def from_upstream(cls, upstream: Upstream) -> "RequestOutcomes":
        """Return the numbers of successful and failed requests over the upstream's whole lifetime."""
        return cls(upstream.successes, upstream.failures)

    @property
    def total(self) -> int:
        return self.successes + self.failures

    @property
    def failure_rate(self) -> float:
        """The fraction of requests that failed, or 0 if there were none."""
        return self.failures / self.total if self.total else 0.0

    def __add__(self, other: "RequestOutcomes") -> "RequestOutcomes":
        return RequestOutcomes(self.successes + other.successes, self.failures + other.failures)

    def __sub__(self, other: "RequestOutcomes") -> "RequestOutcomes":
        return RequestOutcomes(self.successes - other.successes, self.failures - other.failures)

    def __str__(self) -> str:
        return f"{self.failures} of {self.total} requests ({self.failure_rate:.1%})"


def has_higher_failure_rate(
    candidate: RequestOutcomes,
    baseline: RequestOutcomes,
    *,
    likelihood_ratio: float,
    min_requests: int = MIN_SAMPLE_SIZE,
) -> bool:
    """Return whether `candidate` has a significantly higher failure rate than `baseline`.

    Args:
        baseline: The counts to compare with. If it has no requests, its rate is assumed to be
            `FAILURE_RATE_MARGIN`.
        likelihood_ratio: How much likelier the counts must be under separate rates than under a shared rate.
        min_requests: Minimum number of requests that `candidate` must have.
    """
    if (
        candidate.total < min_requests
        or candidate.failure_rate - baseline.failure_rate <= FAILURE_RATE_MARGIN
    ):
        return False
    separate = _log_likelihood(candidate, candidate.failure_rate) + _log_likelihood(
        baseline, baseline.failure_rate
    )
    pooled_rate = (candidate + baseline).failure_rate if baseline.total else FAILURE_RATE_MARGIN
    return separate - _log_likelihood(candidate + baseline, pooled_rate) >= math.log(likelihood_ratio)


def _log_likelihood(outcomes: RequestOutcomes, rate: float) -> float:
    """Return the natural logarithm of the probability of one particular sequence with these numbers of
    successes and failures, if each request fails with probability `rate`.
    """
    failures = outcomes.failures * math.log(rate) if outcomes.failures else 0.0
    return failures + (outcomes.successes * math.log(1 - rate) if outcomes.successes else 0.0)
