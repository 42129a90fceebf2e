"""The counts of a replica's requests. No other module of the rules reads them from an `Upstream`."""

from dataclasses import dataclass, replace
from operator import add, attrgetter, sub
from typing import NamedTuple

from loadbalancer.routing.upstream import Upstream


class Rate(NamedTuple):
    """How many of `total` requests have ended in a certain way."""

    part: int
    total: int

    @property
    def fraction(self) -> float:
        return self.part / self.total if self.total else 0.0

    def __str__(self) -> str:
        return f"{self.part} of {self.total} requests ({self.fraction:.1%})"


@dataclass(frozen=True, slots=True)
class RequestOutcomes:
    """How the requests of a replica or a version have ended. One request can be in several counts.

    Args:
        successes: Requests with a response status below 500.
        failures: Requests with a status of 500 or above, or with no response.
        isolated_failures: The failures that are blamed on a single key, and not on the replica.
        unanswered: Requests that were abandoned, timed out, lost to their hedge, or failed after a long wait.
        overdue: Those of them that got no response, without the ones whose clients left within a second.
        orphaned: Requests for which the proxy has stopped waiting, while the replica may still work on them.
        client_errors: The successes with a 4xx status.
    """

    successes: int = 0
    failures: int = 0
    isolated_failures: int = 0
    unanswered: int = 0
    overdue: int = 0
    orphaned: int = 0
    client_errors: int = 0

    @classmethod
    def from_upstream(cls, upstream: Upstream) -> "RequestOutcomes":
        """Return the counts over the upstream's whole lifetime."""
        work = upstream.work
        responses = upstream.successes, upstream.failures, upstream.isolated_failures
        return cls(
            *responses, work.stall.unanswered, work.stall.overdue, work.orphaned, upstream.client_errors
        )

    @property
    def total(self) -> int:
        return self.successes + self.failures

    @property
    def failure_rate(self) -> float:
        return Rate(self.failures, self.total).fraction

    @property
    def overdue_rate(self) -> Rate:
        return Rate(self.overdue, self.successes + self.overdue)

    def __add__(self, other: "RequestOutcomes") -> "RequestOutcomes":
        return RequestOutcomes(*map(add, _get_counts(self), _get_counts(other)))

    def __sub__(self, other: "RequestOutcomes") -> "RequestOutcomes":
        return RequestOutcomes(*map(sub, _get_counts(self), _get_counts(other)))

    def __str__(self) -> str:
        return str(Rate(self.failures, self.total))


_get_counts = attrgetter(*RequestOutcomes.__match_args__)


def count_conclusive(upstream: Upstream) -> RequestOutcomes:
    """Return an upstream's counts, without the static files that it has served while its pages hung."""
    return replace(RequestOutcomes.from_upstream(upstream), successes=upstream.conclusive_successes)
