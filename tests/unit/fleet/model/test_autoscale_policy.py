"""The autoscaling policy under simulated load curves."""

import heapq
import math
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.fleet.rules.autoscale_policy import (
    AutoscaleMode,
    AutoscaleOptions,
    AutoscalePolicy,
    LoadSample,
    ScalingCause,
    SlidingWindow,
)
from tests.support.assertions import assert_mentions

TICK = 0.1


@dataclass
class SimulatedFleet:
    """Replicas that start after a while and leave at once."""

    rules: AutoscaleOptions
    n: int = 1
    start_time: float = 0.5
    changes: list[tuple[float, int]] = field(default_factory=list)
    reasons: list[str | None] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.policy = AutoscalePolicy(self.rules, 0.0)
        self.ready = self.initial_size = self.n
        self.time = 0.0
        self.replica_seconds = 0.0
        self.mode = AutoscaleMode.STABLE
        self._starts: deque[float] = deque()

    def tick(self, concurrency: int, *, active: bool = False, down: int = 0) -> None:
        self.time += TICK
        self.replica_seconds += TICK * self.n
        while self._starts and self._starts[0] <= self.time:
            self._starts.popleft()
            self.ready += 1
        sample = LoadSample(concurrency, self.n, min(self.ready, self.n) - down, down, active)
        decision = self.policy.decide(sample, self.time)
        self.mode = decision.mode
        assert (decision.desired == self.n) == (decision.reason is None)
        if decision.desired != self.n:
            self.changes.append((self.time, decision.desired))
            self.reasons.append(decision.reason)
            for _ in range(decision.desired - self.n):
                self._starts.append(self.time + self.start_time)
            while decision.desired < self.ready + len(self._starts):
                if self._starts:
                    self._starts.pop()
                else:
                    self.ready -= 1
            self.n = decision.desired

    def follow(self, seconds: float, curve: Callable[[float], float]) -> None:
        """Let the concurrency follow a curve, which begins at 0 s."""
        for step in range(round(seconds / TICK)):
            self.tick(round(curve(step * TICK)))

    def count_reversals(self, since: float = 0.0, until: float = math.inf) -> int:
        """How often N changed its direction in a time."""
        before = [n for at, n in self.changes if at < since][-1:] or [self.initial_size]
        levels = before + [n for at, n in self.changes if since <= at <= until]
        signs = [b > a for a, b in pairwise(levels)]
        return sum(a != b for a, b in pairwise(signs))


def make_fleet(n: int = 1, *, start_time: float = 0.5, **rules: float) -> SimulatedFleet:
    return SimulatedFleet(AutoscaleOptions(**{"target": 5.0, **rules}), n, start_time)  # type: ignore[arg-type]


def test_follows_step_up_and_down() -> None:
    simulation = make_fleet()
    simulation.follow(30, lambda t: 2)
    simulation.follow(90, lambda t: 40)
    reached = next(at for at, n in simulation.changes if n == 8)
    assert reached - 30 <= 2.0 - 2 * TICK
    assert max(n for _, n in simulation.changes) == 8
    simulation.follow(130, lambda t: 2)
    assert simulation.n == 1
    assert simulation.count_reversals() == 1
    assert simulation.changes[-1][0] - 120 <= 61 + 1


def test_follows_step_below_panic_threshold() -> None:
    simulation = make_fleet()
    simulation.follow(70, lambda t: 19)
    simulation.follow(10, lambda t: 29)
    assert [(round(at - 70, 1) <= 2.0, n) for at, n in simulation.changes if at > 70] == [(True, 6)]
    assert simulation.mode == "stable"


def test_ramp_does_not_oscillate() -> None:
    simulation = make_fleet()
    simulation.follow(120, lambda t: t / 2)
    assert simulation.n == 12
    assert simulation.count_reversals() == 0
    simulation.follow(240, lambda t: max(0, 60 - t / 2))
    assert simulation.n == 1
    assert simulation.count_reversals() == 1


def test_ignores_short_spike() -> None:
    simulation = make_fleet()
    simulation.follow(60, lambda t: 30 if 20 <= t < 20.4 else 3)
    assert simulation.changes == []


def test_averages_repeated_bursts() -> None:
    simulation = make_fleet()
    simulation.follow(60, lambda t: 60 if t % 2 < 0.5 else 0)
    assert simulation.n in (3, 4)  # 15 on average
    assert simulation.count_reversals() == 0


def test_panic_mode_only_scales_out() -> None:
    simulation = make_fleet()
    simulation.follow(20, lambda t: 2)
    simulation.follow(3, lambda t: 40)
    assert (simulation.n, simulation.mode) == (8, AutoscaleMode.PANIC)
    simulation.follow(50, lambda t: 0)
    assert simulation.n == 8
    simulation.follow(20, lambda t: 0)
    assert (simulation.n, simulation.mode) == (1, AutoscaleMode.STABLE)


@pytest.mark.slow
@given(mean=st.floats(0.5, 40), seed=st.integers(0, 1 << 16))
def test_noise_reverses_at_most_once_per_minute(mean: float, seed: int) -> None:
    rng = random.Random(seed)
    simulation = make_fleet(max(1, math.ceil(mean / 5)))
    level = mean

    def noisy(_: float) -> float:
        nonlocal level
        # Requests in flight that last a second on average: each sample resembles the one before.
        level = sum(rng.random() > TICK for _ in range(round(level))) + _poisson(rng, mean * TICK)
        return level

    simulation.follow(180, noisy)
    for started_at in range(70, 121, 10):
        assert simulation.count_reversals(started_at, started_at + 60) <= 1
    assert simulation.n <= math.ceil((mean + 5 * math.sqrt(mean)) / 5) + 1


@pytest.mark.slow
@given(
    steps=st.lists(st.tuples(st.floats(0.1, 70), st.integers(0, 200)), min_size=1, max_size=3),
    least=st.integers(0, 3),
    most=st.integers(3, 12),
)
def test_stays_within_limits_and_settles(steps: list[tuple[float, int]], least: int, most: int) -> None:
    simulation = make_fleet(max(1, least), min_replicas=least, max_replicas=most, sleep_after=30.0)
    for seconds, load in steps:
        simulation.follow(seconds, lambda t, load=load: load)  # type: ignore[misc]
    assert all(least <= n <= most for _, n in simulation.changes)
    load = steps[-1][1]
    simulation.follow(190, lambda t: load)
    count = len(simulation.changes)
    simulation.follow(120, lambda t: load)
    assert len(simulation.changes) == count
    needed = math.ceil(load / 5 - 0.05) if load else 0
    assert max(least, min(needed, most)) <= simulation.n <= max(least, 1, min(math.ceil(load / 4.5), most))


def test_hung_replica_causes_at_most_one_reversal() -> None:
    simulation = make_fleet(4)
    simulation.follow(70, lambda t: 18)
    # A fourth of 30 requests a second stays in flight until the replica is found dead after 4 s.
    simulation.follow(4, lambda t: 18 + 7.5 * t)
    simulation.tick(48, down=1)
    simulation.follow(186, lambda t: 18)
    assert simulation.count_reversals() <= 1
    assert max(n for _, n in simulation.changes) <= 10
    assert simulation.n == 4


def test_does_not_scale_out_while_most_are_down() -> None:
    simulation = make_fleet(2)
    for _ in range(100):
        simulation.tick(500, down=2)
    assert simulation.changes == []


def test_draining_replicas_use_capacity() -> None:
    decider = AutoscalePolicy(AutoscaleOptions(5.0, max_replicas=10), 0.0)
    for tick in range(30):
        decision = decider.decide(LoadSample(100, 3, 3, free_capacity=2), tick * TICK)
    assert decision.desired == 5


def test_sleeps_and_wakes() -> None:
    simulation = make_fleet(2, min_replicas=0, sleep_after=120.0)
    simulation.follow(10, lambda t: 1)
    simulation.follow(110, lambda t: 0)
    assert simulation.n == 1
    simulation.follow(11, lambda t: 0)
    assert (simulation.n, simulation.mode) == (0, AutoscaleMode.ASLEEP)
    assert "120 s" in str(simulation.reasons[-1])
    simulation.follow(60, lambda t: 0)
    simulation.tick(1)
    assert simulation.n == 1
    simulation.follow(3, lambda t: 30)
    assert simulation.n == 6


def test_wake_reason_names_its_trigger() -> None:
    for trigger, sample in (
        (ScalingCause.WOKEN_BY_REQUEST, LoadSample(1, 0, 0)),
        (ScalingCause.WOKEN_BY_DEPLOYMENT, LoadSample(0, 0, 0, is_deploying=True)),
    ):
        assert (
            AutoscalePolicy(AutoscaleOptions(5.0, min_replicas=0), 0.0).decide(sample, TICK).cause is trigger
        )


def test_streams_and_short_requests_prevent_sleep() -> None:
    simulation = make_fleet(1, min_replicas=0, sleep_after=5.0)
    simulation.follow(60, lambda t: 1)
    assert simulation.n == 1
    for tick in range(600):
        simulation.tick(0, active=tick % 40 == 0)  # Each request has ended before the next sample.
    assert simulation.n == 1


def test_manual_change_holds_for_window() -> None:
    simulation = make_fleet()
    simulation.follow(100, lambda t: 2)
    simulation.n = simulation.ready = 4
    simulation.policy.delay_scale_down(simulation.time)
    simulation.follow(59, lambda t: 2)
    assert simulation.n == 4
    simulation.follow(5, lambda t: 2)
    assert simulation.n == 1
    (reason,) = simulation.reasons
    assert_mentions(reason, "2.0", "60 s", "4", "5")


def test_pause_is_not_load() -> None:
    simulation = make_fleet(4)
    simulation.follow(70, lambda t: 18)
    for _ in range(600):
        simulation.time += TICK
        simulation.policy.skip_sample(simulation.time)
    simulation.follow(30, lambda t: 18)
    assert simulation.changes == []


def test_enforces_min_and_max() -> None:
    low, high = make_fleet(0, min_replicas=2), make_fleet(9, max_replicas=4)
    low.tick(0)
    high.tick(0)
    assert (low.n, high.n) == (2, 4)
    (low_reason,), (high_reason,) = low.reasons, high.reasons
    assert "2" in str(low_reason)
    assert "4" in str(high_reason)


@given(st.lists(st.tuples(st.floats(0.01, 3), st.integers(0, 9)), min_size=1, max_size=60))
def test_window_mean_matches_definition(samples: list[tuple[float, int]]) -> None:
    window, now = SlidingWindow(6.0), 0.0
    history = []
    for seconds, value in samples:
        now += seconds
        history.append((now, seconds, value))
        window.add(now, value, seconds)
    area = sum(max(0.0, min(at, now) - max(at - s, now - 6)) * v for at, s, v in history)
    # A sample belongs to the bucket of its end, as a whole.
    assert window.mean == pytest.approx(area / 6, abs=9 * (3 + 0.1) / 6)
    assert window.mean <= 9 + 1e-9


def _poisson(rng: random.Random, mean: float) -> int:
    """Draw from a Poisson distribution (Knuth's method)."""
    limit, product, count = math.exp(-mean), rng.random(), 0
    while product > limit:
        product *= rng.random()
        count += 1
    return count


@pytest.mark.slow
def test_daily_cost_is_near_optimum() -> None:
    """A day of 864 s: two peaks, a quiet night, noise. Replicas serve at most twice their target."""
    rng = random.Random(5)
    simulation, limit, service = make_fleet(2, start_time=0.5), 10, 0.2

    def load(t: float) -> float:
        hour = 24 * t / 864
        peaks = math.exp(-((hour - 11) ** 2) / 8) + 0.8 * math.exp(-((hour - 20) ** 2) / 5)
        return 3 + 45 * peaks

    busy: list[float] = []
    arrival, queue, waits = 0.0, deque[float](), []
    least, seconds = 0.0, 864
    for tick in range(round(seconds / TICK)):
        now = (tick + 1) * TICK
        while arrival < now:
            queue.append(arrival)
            arrival += rng.expovariate(load(arrival) / service)
        while busy and busy[0] <= now:
            heapq.heappop(busy)
        while queue and len(busy) < limit * simulation.ready:
            arrived_at = queue.popleft()
            waits.append(max(0.0, now - TICK - arrived_at))
            heapq.heappush(busy, max(arrived_at, now - TICK) + rng.expovariate(1 / service))
        least += TICK * max(1, math.ceil(load(now) / 5))
        simulation.tick(len(busy) + len(queue))
    assert max(waits) <= 1.0
    assert simulation.replica_seconds <= 1.3 * least, f"{simulation.replica_seconds / least:.3f}"


def test_does_not_sleep_before_first_start() -> None:
    simulation = make_fleet(1, min_replicas=0, sleep_after=1.0)
    simulation.ready = 0
    simulation.follow(10, lambda t: 0)
    assert simulation.n == 1
    simulation.ready = 1
    simulation.follow(1.2, lambda t: 0)
    assert simulation.n == 0
