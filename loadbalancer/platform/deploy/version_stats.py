"""Counts the successful and failed requests of the old and the new version during a deployment."""

from collections.abc import Iterable

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.failure_rates import MIN_SAMPLE_SIZE, RequestOutcomes
from loadbalancer.routing.upstream import Upstream


class VersionStats:
    """Counts the successful and failed requests of the two versions in a deployment, including requests to
    instances that have since been stopped.

    Counting starts when both versions serve. If the old version's earlier requests were included, a problem
    that affects both versions, such as a database outage, would be blamed on the new one.

    Args:
        old: Number of the old version, or None in a first deployment.
        new: Number of the new version.
    """

    def __init__(self, old: int | None, new: int) -> None:
        self._old = old
        self._new = new
        self._versions: dict[Upstream, int] = {}
        """The version of each upstream that can still handle requests."""
        self._retired = {old: RequestOutcomes(), new: RequestOutcomes()}
        """The requests of the other upstreams, by version."""
        self._baseline: dict[int | None, RequestOutcomes] = {}
        """The requests from before both versions were serving, by version."""
        self._are_both_serving = False
        self._initial: dict[int | None, RequestOutcomes] = {}
        """The requests from before the rollout, by version."""
        self.has_cut_connections = False
        """Whether an instance of the old version still had clients when its drain timeout expired."""

    @property
    def has_traffic(self) -> bool:
        """Whether a request is in flight, or has finished since the first call of `observe`."""
        return self._count_requests() != self._initial or any(version.in_flight for version in self._versions)

    @property
    def has_old_clients(self) -> bool:
        """Whether a request, a stream or a WebSocket is still open on the old version."""
        return any(upstream.in_flight for upstream, version in self._versions.items() if version == self._old)

    def observe(self, replicas: Iterable[Replica]) -> None:
        """Start tracking any new upstreams of `replicas`. When an upstream has been removed and has finished
        its requests, add its counts to its version's total.
        """
        current = {}
        for replica in replicas:
            upstream = replica.upstream
            if upstream is not None:
                current[upstream] = replica.version.number

        if not self._baseline:  # Requests made before the first call do not count.
            self._versions = dict(current)
            self._initial = self._count_requests()
        if not self._are_both_serving:
            self._baseline = self._count_requests()
            self._are_both_serving = self._new in current.values()
        self._versions = current | self._versions

        if any(upstream.overdue and version == self._old for upstream, version in self._versions.items()):
            self.has_cut_connections = True

        for upstream in [known for known in self._versions if known not in current and not known.busy]:
            if (version := self._versions.pop(upstream)) in self._retired:
                self._retired[version] += RequestOutcomes.from_upstream(upstream)

    def get_outcomes(self) -> tuple[RequestOutcomes, RequestOutcomes]:
        """Return the request counts as (old version, new version).

        If the old version has handled fewer than `MIN_SAMPLE_SIZE` requests since both versions began to
        serve, its earlier requests are included.
        """
        totals = self._count_requests()
        old, new = (
            totals[number] - self._baseline.get(number, RequestOutcomes())
            for number in (self._old, self._new)
        )
        return (old if old.total >= MIN_SAMPLE_SIZE else totals[self._old]), new

    def _count_requests(self) -> dict[int | None, RequestOutcomes]:
        totals = {}
        for number, retired in self._retired.items():
            successes, failures = retired.successes, retired.failures
            for upstream, version in self._versions.items():
                if version == number:
                    successes += upstream.successes
                    failures += upstream.failures
            totals[number] = RequestOutcomes(successes, failures)
        return totals
