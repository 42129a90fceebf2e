"""Tells a new control plane about the requests that were routed under the previous one. No I/O.

Each control plane has its own `Upstream` for a replica. `RequestReporter` reads those of the previous one,
and `ReportedRequests` adds their counts to the new ones, through a lease as for a proxy process. The new
control plane thus waits for a busy replica, and can stop an idle one at once.

After a hot restart, the two are in different processes. After a failed one, both are in the old process.

The old process's requests count toward `max-concurrency`, unless they go to an external server or the new
process has several `workers`.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from loadbalancer.app.hot_restart.messages import DrainUpdate, OpenRequests, RequestReport
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.platform.control.process_context import BalancerProcessContext
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.routing.upstream import Upstream
from loadbalancer.workers.upstream_leases import UpstreamLease


class RequestReporter:
    """Reports the requests on the upstreams of a control plane that has closed.

    Args:
        instances: Its serving instances, including those out of rotation. A standby has none.
    """

    def __init__(self, registry: ServiceRegistry, instances: Iterable[Instance] = ()) -> None:
        self._registry = registry
        self._finished_orphans = {
            each.upstream: each.health.finished_orphans for each in instances if each.upstream is not None
        }

        # No control plane stops an external server, and several services may share its address.
        upstreams = [*_list_routable(registry), *self._finished_orphans]
        self._upstreams = {upstream.address: upstream for upstream in upstreams if upstream.origin is None}

    def build_report(self) -> RequestReport:
        routable = set(_list_routable(self._registry))

        replicas = {}
        for address, upstream in self._upstreams.items():
            replicas[address] = OpenRequests(
                is_in_use=upstream.is_in_use or upstream in routable,
                in_flight=upstream.in_flight,
                oldest_sent_at=upstream.work.since,
                orphaned=upstream.work.orphaned - self._finished_orphans.get(upstream, 0),
            )
        return RequestReport(replicas=replicas)

    def follow(self, update: DrainUpdate) -> None:
        """End the streams and WebSockets of the replicas that the new control plane is about to stop."""
        for address in update.expired:
            if not self._upstreams[address].drain_expired:
                self._upstreams[address].expire()

        for address in update.closing_websockets:
            if not self._upstreams[address].is_closing_websockets:
                self._upstreams[address].close_websockets()


class ReportedRequests:
    """Applies the reports of a `RequestReporter` to the upstreams of the new control plane."""

    def __init__(self) -> None:
        self._reported: dict[str, OpenRequests] = {}
        self._leases: dict[str, UpstreamLease] = {}

    @property
    def is_finished(self) -> bool:
        return not any(requests.is_in_use for requests in self._reported.values())

    @contextmanager
    def observe_adoption(self, context: BalancerProcessContext) -> Iterator[None]:
        """Lease the replicas of the control plane that opens within the block, each as it is adopted."""
        previous = set(_list_routable(context.registry))

        context.replica_observers.append(self)
        try:
            yield
        finally:
            context.replica_observers.remove(self)

        # A standby adopts nothing, but it passes the counts of its upstreams on to the leader.
        for upstream in _list_routable(context.registry):
            if upstream not in previous:
                self._start_lease(upstream)

    def on_replica_event(self, event: str, replica: Replica, reason: str | None = None) -> None:
        """Lease a replica before its first heartbeat. Implements `ReplicaObserver`."""
        if event == "up" and replica.upstream is not None:
            self._start_lease(replica.upstream)

    def apply(self, report: RequestReport) -> None:
        previous, self._reported = self._reported, report.replicas

        for address, lease in list(self._leases.items()):
            requests = self._reported[address]
            lease.upstream.work.orphaned += max(0, requests.orphaned - previous[address].orphaned)
            lease.update(requests.in_flight, requests.oldest_sent_at)
            if not requests.is_in_use:
                self._leases.pop(address).release()

    def build_update(self) -> DrainUpdate:
        upstreams = [lease.upstream for lease in self._leases.values()]
        return DrainUpdate(
            expired=[upstream.address for upstream in upstreams if upstream.drain_expired],
            closing_websockets=[upstream.address for upstream in upstreams if upstream.is_closing_websockets],
        )

    def close(self) -> None:
        """End all leases. Open requests count as orphaned, because their replicas may still work on them."""
        self._reported = {}
        while self._leases:
            _, lease = self._leases.popitem()
            lease.upstream.work.orphaned += lease.in_flight
            lease.release()

    def _start_lease(self, upstream: Upstream) -> None:
        requests = self._reported.get(upstream.address)
        if requests is None or not requests.is_in_use or upstream.address in self._leases:
            return

        lease = self._leases[upstream.address] = UpstreamLease(upstream)
        lease.update(requests.in_flight, requests.oldest_sent_at)
        upstream.work.orphaned += requests.orphaned


def _list_routable(registry: ServiceRegistry) -> list[Upstream]:
    """Return the upstreams to which this process may send new requests."""
    upstreams: list[Upstream] = []
    for registered in registry.services.values():
        snapshot = registered.switch.snapshot
        upstreams += snapshot.upstreams + snapshot.fallbacks + snapshot.ejected
    return upstreams
