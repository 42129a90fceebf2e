"""Slow start: raises a replica's share of the traffic step by step, so that it can warm up."""

import asyncio
from typing import NoReturn

from loadbalancer.fleet.model.instance_health import InstanceHealth
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.rules.timing import PoolTiming
from loadbalancer.routing.upstream import Upstream
from loadbalancer.util.waiting import wait_for_first

SLOW_START_STEPS = 20
"""Number of steps in which slow start raises a replica's traffic to its full share."""


def compute_first_share(replica: Replica, timing: PoolTiming) -> float:
    """Return the share with which an instance enters the rotation. A pool's first ones get all of theirs."""
    is_latecomer = replica.restarts or replica.swap_count or replica.has_joined_late
    return 1 / SLOW_START_STEPS if timing.slow_start and is_latecomer else 1.0


class SlowStart:
    """Ramps up an instance that has joined a serving pool, and again after each ejection."""

    def __init__(
        self,
        replica: Replica,
        upstream: Upstream,
        replica_set: ReplicaSet,
        health: InstanceHealth | None = None,
    ) -> None:
        self._replica = replica
        self._health = health or InstanceHealth()
        self._upstream = upstream
        self._replica_set = replica_set
        self._is_due = asyncio.Event()

    @property
    def factor(self) -> float:
        """The fraction of its normal traffic that the replica currently gets."""
        return self._health.slow_start_factor

    def start_over(self) -> None:
        """Return to the first step. Call this before the replica enters the rotation, or its keys would come,
        leave and come again.
        """
        if self._replica_set.options.timing.slow_start:
            self._set_factor(1 / SLOW_START_STEPS)
            self._is_due.set()

    async def run_slow_starts(self, inherited_factor: float | None = None) -> NoReturn:
        """Ramp up whenever that is due. An external server continues from its `inherited_factor`."""
        first_share = compute_first_share(self._replica, self._replica_set.options.timing)
        self._set_factor(inherited_factor or first_share)
        if self.factor < 1:
            self._is_due.set()

        try:
            while True:
                await self._is_due.wait()
                self._is_due.clear()
                await self._ramp_up()
        finally:
            if self.factor < 1:
                self._set_factor(1.0)

    async def _ramp_up(self) -> None:
        for step in range(round(self.factor * SLOW_START_STEPS) + 1, SLOW_START_STEPS + 1):
            seconds = self._replica_set.options.timing.slow_start / SLOW_START_STEPS
            await wait_for_first(work=self._is_due.wait(), timeout=seconds)
            if self._is_due.is_set():
                return
            self._set_factor(step / SLOW_START_STEPS)

    def _set_factor(self, factor: float) -> None:
        self._health.record_slow_start(factor)
        self._upstream.share = factor * self._replica.reported_load.share
