"""Counts the successful and failed requests of the old and the new version during a deployment."""

from collections.abc import Iterable

from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.rules.health.failure_rates import MIN_SAMPLE_SIZE
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.platform.deploy.verdict.refused_websockets import WebSocketOutcomes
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
        self.versions: dict[Upstream, int] = {}
        """The version of each upstream that can still handle requests."""
        self._retired = {old: RequestOutcomes(), new: RequestOutcomes()}
        """The requests of the other upstreams, by version."""
        self._baseline: dict[int | None, RequestOutcomes] = {}
        """The requests from before both versions were serving, by version."""
        self.are_both_serving = False
        """Whether the new version has begun to serve."""
        self._initial: dict[int | None, RequestOutcomes] = {}
        """The requests from before the rollout, by version."""
        self._handshakes: dict[Upstream, tuple[int, RequestOutcomes]] = {}
        """The version and the WebSocket handshakes of each upstream that has had any."""
        self.websocket_clients = 0
        """The most WebSockets that the old version has had open at once."""
        self.has_cut_connections = False
        """Whether the drain of an instance of the old version has closed the connections of clients."""

    @property
    def has_traffic(self) -> bool:
        """Whether a request is in flight, or has finished since the first call of `observe`."""
        return self._count_requests() != self._initial or any(version.in_flight for version in self.versions)

    @property
    def has_old_clients(self) -> bool:
        """Whether a request, a stream or a WebSocket is still open on the old version."""
        return any(upstream.in_flight for upstream, version in self.versions.items() if version == self._old)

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
            self.versions = dict(current)
            self._initial = self._count_requests()
        if not self.are_both_serving:
            self._baseline = self._count_requests()
            self.are_both_serving = self._new in current.values()
        self.versions = current | self.versions

        self._observe_connections()

        for upstream in [known for known in self.versions if known not in current and not known.is_in_use]:
            if (version := self.versions.pop(upstream)) in self._retired:
                self._retired[version] += RequestOutcomes.from_upstream(upstream)

    def _observe_connections(self) -> None:
        open_websockets = 0
        for upstream, version in self.versions.items():
            if upstream.accepted_websockets or upstream.refused_websockets:
                handshakes = RequestOutcomes(upstream.accepted_websockets, upstream.refused_websockets)
                self._handshakes[upstream] = version, handshakes

            if version == self._old:
                open_websockets += upstream.accepted_websockets - upstream.ended_websockets
                has_closed_early = upstream.is_closing_websockets and self.websocket_clients > 0
                self.has_cut_connections |= upstream.drain_expired or has_closed_early

        self.websocket_clients = max(self.websocket_clients, open_websockets)

    def get_websocket_outcomes(self) -> WebSocketOutcomes:
        """Return the WebSocket handshakes of both versions, as of the last call of `observe`."""
        totals = dict.fromkeys((self._old, self._new), RequestOutcomes())
        for version, handshakes in self._handshakes.values():
            if version in totals:
                totals[version] += handshakes
        return WebSocketOutcomes(totals[self._old], totals[self._new], self.websocket_clients)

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

    def get_old_lifetime(self) -> RequestOutcomes:
        """Return the requests of the old version's instances, including those before the deployment."""
        return self._count_requests()[self._old]

    def _count_requests(self) -> dict[int | None, RequestOutcomes]:
        totals = {}
        for number, retired in self._retired.items():
            successes, failures, client_errors = retired.successes, retired.failures, retired.client_errors
            for upstream, version in self.versions.items():
                if version == number:
                    successes += upstream.successes
                    failures += upstream.failures
                    client_errors += upstream.client_errors
            totals[number] = RequestOutcomes(successes, failures, client_errors=client_errors)
        return totals
