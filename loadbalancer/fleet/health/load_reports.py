"""Applies what heartbeats say beyond being alive: that a replica is not ready, overloaded or draining.

A replica reports its load in the header `X-Load`, which counts from its first heartbeat on. A heartbeat that
times out reports nothing, so the previous report still applies.
"""

import asyncio

from loadbalancer.fleet.health.probe.prober import (
    HeartbeatNotReady,
)
from loadbalancer.fleet.health.slow_start import SlowStart
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica import RECOVERED_REASON, Replica
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.health.request_outcomes import RequestOutcomes
from loadbalancer.fleet.rules.health.shared_outage import update_outage_record
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.routing.upstream import Upstream


def describe_load(load: ReportedLoad) -> str:
    return f"it reports the load '{load}'"


class LoadReports:
    """Follows the readiness and the `ReportedLoad` of one serving instance. Changes need the write lock."""

    def __init__(
        self,
        replica: Replica,
        instance: Instance,
        upstream: Upstream,
        replica_set: ReplicaSet,
        slow_start: SlowStart,
    ) -> None:
        self._replica = replica
        self._instance = instance
        self._upstream = upstream
        self._replica_set = replica_set
        self._slow_start = slow_start
        self._clock = asyncio.get_running_loop().time
        self._unready_since: float | None = None

    def announce_first_load(self) -> None:
        """Tell the observers if the instance has entered the rotation with another load than `NORMAL`."""
        load = self._instance.health.load
        if load is not ReportedLoad.NORMAL and self._replica.is_served_by(self._instance):
            self._replica_set.emit_event("load", self._replica, describe_load(load))

    def apply(self, outcome: HeartbeatNotReady | ReportedLoad | None, previous_load: ReportedLoad) -> None:
        """Adjust the replica's traffic share to its reported load, and tell the reconciler if the replica has
        been unready for too long.
        """
        reason: str
        if isinstance(outcome, HeartbeatNotReady):
            cause = Reason.from_source(outcome.reason)
            load, reason = ReportedLoad.UNREADY, cause.wrap("not ready: ")

            # An instance gets as long to become ready again as a new one would get to start.
            now = self._clock()
            limit = self._instance.version.spec.start_timeout
            self._unready_since = self._unready_since or now
            if now - self._unready_since >= limit:
                self._instance.expire_readiness(cause.wrap(f"not ready for {limit:g} s (--start-timeout): "))
                self._replica_set.request_reconcile()
        else:
            load = outcome or ReportedLoad.NORMAL
            self._instance.health.record_load(load, self._clock())

            reason = describe_load(load)
            was_unreachable = (
                Reason.from_source(self._replica.reason or "").code is ReasonCode.NODE_UNREACHABLE
            )
            if (previous_load is ReportedLoad.BUSY or was_unreachable) and load is ReportedLoad.NORMAL:
                reason = RECOVERED_REASON
            elif previous_load is ReportedLoad.UNREADY and load is ReportedLoad.NORMAL:
                reason = f"it was not ready, and reports the load '{load}' again"
            self._unready_since = None

        if load is not previous_load and self._replica.is_served_by(self._instance):
            self._replica.report_load(load, reason)
            self._upstream.share = load.share * self._slow_start.factor
            self._replica_set.emit_event("load", self._replica, reason)
            self._replica_set.publish()

    def record_outage(self, *, is_refusing: bool) -> None:
        """Note after a failed heartbeat whether the instance still serves requests."""
        instance, upstream = self._instance, self._upstream
        outcomes = RequestOutcomes.from_upstream(upstream)
        accepts_requests = not is_refusing and upstream in self._replica_set.publisher.snapshot.upstreams
        instance.health.record_outage(
            update_outage_record(
                instance.health.outage,
                outcomes,
                self._clock(),
                instance.version.spec.start_timeout,
                accepts_requests=accepts_requests,
            )
        )
