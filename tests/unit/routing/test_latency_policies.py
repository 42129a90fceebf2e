"""Latency-aware policies keep a slow replica from raising the tail latency."""

import heapq
import random
from collections import Counter
from dataclasses import dataclass, field

import pytest

from loadbalancer.proxy.core.outcomes import classify, record
from loadbalancer.routing.latency import (
    DECAY,
    FORGOTTEN_AFTER,
    NEAR,
    REMEMBERED,
    SETTLING,
    PeakEwma,
    RecentLatency,
)
from loadbalancer.routing.policies import Policy, make_policy
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.upstream import Upstream

LATENCY_POLICIES = ("peak-ewma", "prequal")


@dataclass
class Simulation:
    """Replicas in virtual time, to which a policy sends requests in an open loop."""

    policy: str
    replicas: int = 5
    seed: int = 1
    now: float = 0.0
    factors: dict[int, float] = field(default_factory=dict)
    failing: set[int] = field(default_factory=set)
    """The replicas that respond with 500 immediately."""
    latencies: list[tuple[float, int]] = field(default_factory=list)
    """The latency and the replica's number of each request."""

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.upstreams = [Upstream(f"S{n}", n, "fake", n) for n in range(1, self.replicas + 1)]
        self.current_policy = self.make()
        self._ends: list[tuple[float, int, float, Upstream]] = []
        self._count = 0

    def make(self) -> Policy:
        ring = Ring.build("default", range(1, self.replicas + 1))
        return make_policy(
            self.policy, self.upstreams, ring=ring, load_factor=1.25, rng=self.rng, clock=lambda: self.now
        )

    def run(self, seconds: float, rate: float = 400.0, service: float = 0.01) -> None:
        until, arrival = self.now + seconds, self.now
        while True:
            arrival += self.rng.expovariate(rate)
            while self._ends and self._ends[0][0] <= min(arrival, until):
                self._end()
            if arrival >= until:
                self.now = until
                return
            self.now = arrival
            upstream = self.current_policy.pick(str(self._count))
            assert upstream is not None
            upstream.acquire()
            self._count += 1
            took = service * self.factors.get(upstream.number, 1.0) * self.rng.uniform(0.7, 1.3)
            if upstream.number in self.failing:
                took = 0.0005
            heapq.heappush(self._ends, (self.now + took, self._count, took, upstream))

    def _end(self) -> None:
        self.now, _, took, upstream = heapq.heappop(self._ends)
        record(upstream, classify(500 if upstream.number in self.failing else 200), lambda: self.now, took)
        upstream.release()
        self.latencies.append((took, upstream.number))

    def p99(self, numbers: range) -> float:
        ordered = sorted(took for took, number in self.latencies if number in numbers)
        return ordered[int(0.99 * len(ordered))]

    def shares(self) -> Counter[int]:
        return Counter(number for _, number in self.latencies)


@pytest.mark.slow
@pytest.mark.parametrize("policy", LATENCY_POLICIES)
def test_slow_replica_does_not_raise_tail_latency(policy: str) -> None:
    world = Simulation(policy, factors={5: 10.0})
    world.run(20)
    assert world.p99(range(1, 6)) <= 2 * world.p99(range(1, 5))
    shares = world.shares()
    assert 0 < shares[5] < 0.01 * sum(shares.values())
    assert max(shares.values()) < 0.4 * sum(shares.values())


def test_fast_failures_of_a_canary_do_not_attract_prequal() -> None:
    world = Simulation("prequal", replicas=3, failing={3})
    world.upstreams[2].version += 1
    world.current_policy = world.make()

    world.run(20, rate=50)

    shares = world.shares()
    assert 0 < shares[3] < shares.total() / 3


def test_power_of_two_suffers_from_slow_replica() -> None:
    world = Simulation("power-of-two", factors={5: 10.0})
    world.run(20)
    assert world.p99(range(1, 6)) > 2 * world.p99(range(1, 5))


@pytest.mark.slow
@pytest.mark.parametrize("policy", LATENCY_POLICIES)
def test_equal_replicas_get_equal_shares(policy: str) -> None:
    world = Simulation(policy)
    world.run(20)
    shares = world.shares()
    assert max(shares.values()) < 2 * min(shares.values())


@pytest.mark.slow
@pytest.mark.parametrize("policy", LATENCY_POLICIES)
def test_avoids_slow_replica_until_it_recovers(policy: str) -> None:
    world = Simulation(policy)
    world.run(10)
    world.factors[1] = 10.0
    world.run(2)
    world.latencies.clear()
    world.run(10)
    assert world.shares()[1] < 0.01 * len(world.latencies)
    del world.factors[1]
    world.run(40)
    world.latencies.clear()
    world.run(5)
    assert world.shares()[1] > 0.1 * len(world.latencies)


@pytest.mark.parametrize("policy", LATENCY_POLICIES)
def test_latencies_survive_new_snapshot(policy: str) -> None:
    world = Simulation(policy, factors={5: 10.0})
    world.run(5)
    world.current_policy = world.make()
    world.latencies.clear()
    world.run(2)
    assert world.shares()[5] <= 0.01 * len(world.latencies)


@pytest.mark.parametrize("policy", LATENCY_POLICIES)
def test_fast_failures_do_not_attract_traffic(policy: str) -> None:
    world = Simulation(policy)
    world.run(5)
    world.failing.add(3)
    world.latencies.clear()
    world.run(5)
    assert world.shares()[3] < 0.4 * len(world.latencies)


def test_ewma_rises_immediately_and_decays() -> None:
    now = 0.0
    average = PeakEwma(lambda: now)
    assert average.seconds == 0
    average.observe(0.1, 1, failed=False)
    assert average.seconds == 0.1
    now = SETTLING / 10
    average.observe(0.01, 1, failed=False)
    assert 0.08 < average.seconds < 0.1
    average.observe(0.5, 1, failed=True)
    average.observe(0.001, 1, failed=True)
    assert average.seconds == 0.5
    now += DECAY
    assert average.seconds == pytest.approx(0.5 / 2.718, rel=0.01)


def test_ewma_forgets_outlier() -> None:
    now = 0.0
    average = PeakEwma(lambda: now)
    average.observe(0.1, 1, failed=False)
    for _ in range(40):
        now += SETTLING / 10
        average.observe(0.01, 1, failed=False)
    assert average.seconds == pytest.approx(0.01, rel=0.2)


def test_estimate_uses_similar_load_and_expires() -> None:
    now = 0.0
    recent = RecentLatency(lambda: now)
    for _ in range(8):
        recent.observe(0.01, 1, failed=False)
        recent.observe(0.08, 9, failed=False)
    assert (recent.estimate(0), recent.estimate(10)) == (0.01, 0.08)
    recent.observe(0.0001, 1, failed=True)
    assert recent.estimate(1) == 0.01
    now = FORGOTTEN_AFTER + 1
    assert recent.estimate(0) == 0, "one request tries it again"
    assert recent.estimate(1) == 0.08, "the others wait for the answer"


def test_estimate_is_the_median_of_the_nearest_recent_samples() -> None:
    rng = random.Random(1)
    now = 0.0
    recent = RecentLatency(lambda: now)
    samples = []
    for _ in range(2000):
        now += rng.choice([0] * 10 + [1, FORGOTTEN_AFTER / 2])
        count = rng.randrange(1, 9)
        seconds = rng.randrange(10) / 10
        recent.observe(seconds, count, failed=False)
        samples.append((now, count, seconds))
        load = rng.randrange(11)
        nearest = sorted(
            (abs(count - load), seconds)
            for at, count, seconds in samples[-REMEMBERED:]
            if at > now - FORGOTTEN_AFTER
        )[:NEAR]
        assert recent.estimate(load) == sorted(seconds for _, seconds in nearest)[len(nearest) // 2]
