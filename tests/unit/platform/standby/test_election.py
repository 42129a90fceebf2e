"""At most one load balancer changes replicas at a time, even if processes stall.

The model has a register for the leader lock, and load balancers whose clocks run at slightly different
speeds. Every call takes some time, and takes effect at some moment within it. A stalled load balancer notices
nothing and later resumes where it was. A deaf one receives no messages from the others.
"""

import heapq
import itertools
import random
from collections.abc import Generator
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.backends.docker.state.leader_lock import LockHolder
from loadbalancer.platform.standby.election import (
    LEADER_TIMEOUT_SECONDS,
    LEASE_SECONDS,
    TAKEOVER_GRACE_SECONDS,
    ElectionRole,
    LeaderElection,
)
from tests.support.standby import make_holder

STEP = 0.25
"""Seconds between two polls of the leader lock, and between two heartbeats."""

Pause = tuple[int, float, float]
"""A load balancer, and the start and duration of its stall."""

Step = tuple[float, bool]
"""The seconds until the next step, and whether the load balancer takes it rather than the engine."""


@dataclass
class Node:
    """One load balancer with its clock."""

    number: int
    speed: float
    pauses: list[tuple[float, float]]
    is_partitioned: bool
    dies_at: float = float("inf")
    election: LeaderElection = field(init=False)
    term: int = 0
    listened: float = 0.0

    def __post_init__(self) -> None:
        self.election = LeaderElection(make_holder(self.number))

    def clock(self, now: float) -> float:
        return now * self.speed

    def next_awake_time(self, moment: float) -> float:
        """Return the earliest time at or after `moment` at which the node is not stalled."""
        for begin, length in sorted(self.pauses):
            if begin <= moment < begin + length:
                moment = begin + length
        return moment


class Simulation:
    """Runs the load balancers, and records each change as (time, lock acquisition number, load balancer)."""

    def __init__(self, nodes: list[Node], rng: random.Random, slow: float) -> None:
        self.nodes = nodes
        self.slow = slow
        self.rng = rng
        self.lock: LockHolder | None = None
        self.removal = float("inf")
        """The time at which the leader lock is removed manually."""
        self.acquisitions = 0
        self.now = 0.0
        self.changes: list[tuple[float, int, int]] = []

    def run(self, until: float) -> None:
        order = itertools.count()
        lives = [(node, life(node)) for node in self.nodes for life in (self.elect, self.change)]
        queue = [(0.0, next(order), node, life) for node, life in lives]
        heapq.heapify(queue)
        while queue and queue[0][0] < until:
            self.now, _, node, life = heapq.heappop(queue)
            if self.now >= self.removal:
                self.lock, self.removal = None, float("inf")
            if self.now < node.dies_at:
                due, of_the_node = next(life)
                moment = self.now + due
                heapq.heappush(
                    queue, (node.next_awake_time(moment) if of_the_node else moment, next(order), node, life)
                )

    def change(self, node: Node) -> Generator[Step]:
        """Change replicas whenever it is permitted."""
        while True:
            if node.election.has_lease(node.clock(self.now)):
                self.changes.append((self.now, node.term, node.number))
            yield self.rng.random() * STEP, True

    def elect(self, node: Node) -> Generator[Step]:
        """Poll the leader lock, monitor its holder, and acquire the lock when that is due."""
        election = node.election
        while True:
            sent = node.clock(self.now)
            yield self.duration(), False
            seen = self.lock
            yield self.duration(), True
            election.record_holder(sent, node.clock(self.now), seen)
            self.listen(node)
            take = election.step(node.clock(self.now))
            if take is not None:
                sent = node.clock(self.now)
                yield self.duration(), False
                won = self.lock == take.previous_holder
                if won:
                    self.lock = make_holder(node.number)
                    self.acquisitions += 1
                    node.term = self.acquisitions
                yield self.duration(), True
                if self.rng.random() < 0.9:  # Otherwise the response is lost.
                    election.record_acquisition(sent, node.clock(self.now), won=won)
            yield STEP, True

    def duration(self) -> float:
        """Return half the duration of a call, in seconds. The engine is occasionally slow."""
        return self.rng.random() * (1.0 if self.rng.random() < self.slow else 0.1)

    def listen(self, node: Node) -> None:
        """Receive the holder's heartbeat, or detect that it is silent or dead."""
        seen = node.election.holder
        if seen is None or seen == make_holder(node.number):
            return
        other = self.nodes[int(seen.who)]
        if self.now >= other.dies_at:
            node.election.record_exit(seen)
        elif other.next_awake_time(self.now) == self.now and not node.is_partitioned:
            node.election.record_heartbeat()
        else:
            node.election.record_connection()
            node.election.record_silence(min(self.now - node.listened, 1.0))
        node.listened = self.now


def make_simulation(
    speeds: list[float], pauses: list[Pause], seed: int, deaf: bool = False, slow: float = 0.0
) -> Simulation:
    nodes = [
        Node(number, speed, [(begin, length) for who, begin, length in pauses if who == number], deaf)
        for number, speed in enumerate(speeds)
    ]
    return Simulation(nodes, random.Random(seed), slow)


speeds = st.lists(st.floats(0.95, 1.05), min_size=2, max_size=4)
pauses = st.lists(st.tuples(st.integers(0, 3), st.floats(0, 30), st.floats(0.01, 12)), max_size=12)


@given(speeds, pauses, st.integers(0, 2**32), st.booleans(), st.floats(0, 0.5))
def test_at_most_one_leader_changes_replicas(
    speeds: list[float], pauses: list[Pause], seed: int, deaf: bool, slow: float
) -> None:
    run = make_simulation(speeds, pauses, seed, deaf, slow)
    run.run(45)
    terms = [term for _, term, _ in run.changes]
    assert terms == sorted(terms), "nobody changes anything after its successor has begun"


@pytest.mark.slow
@given(speeds, pauses, st.integers(0, 2**32))
def test_converges_to_one_leader(speeds: list[float], pauses: list[Pause], seed: int) -> None:
    run = make_simulation(speeds, pauses, seed)
    run.run(70)
    assert [node.election.role for node in run.nodes].count(ElectionRole.ACTIVE) == 1
    assert run.changes[-1][0] > 68


@pytest.mark.slow
@pytest.mark.parametrize("dead", [True, False], ids=["killed", "stopped"])
def test_standby_takes_over_in_time(dead: bool) -> None:
    for seed in range(100):
        run = make_simulation([1.0, 1.02, 0.98], [], seed)
        run.run(5)
        active = next(node for node in run.nodes if node.election.role is ElectionRole.ACTIVE)
        if dead:
            active.dies_at = 5
        else:
            active.pauses.append((5, 100))
        run.run(12)
        first = next(when for when, _, number in run.changes if number != active.number)
        assert first - 5 < (
            TAKEOVER_GRACE_SECONDS + 1.5 if dead else LEADER_TIMEOUT_SECONDS + TAKEOVER_GRACE_SECONDS + 1.5
        )


def test_stopping_node_does_not_take_lock() -> None:
    election = LeaderElection(make_holder(1))
    election.is_candidate = False
    election.record_holder(0, 0, None)
    assert election.step(0) is None


def test_leader_retakes_deleted_lock() -> None:
    election = LeaderElection(make_holder(1))
    election.record_holder(0, 0, None)
    assert election.step(0) is not None
    election.record_acquisition(0, 0, won=True)
    election.step(0)
    election.record_holder(5, 5, None)
    assert not election.has_lease(5)
    assert election.step(5) is not None
    election.record_acquisition(5, 5, won=True)
    assert election.role is ElectionRole.ACTIVE
    assert election.has_lease(5 + LEASE_SECONDS / 2)


def test_leader_keeps_role_when_lock_is_deleted() -> None:
    for seed in range(100):
        run = make_simulation([1.0, 1.02, 0.98], [], seed)
        run.removal = 5
        run.run(12)
        assert len({number for _, _, number in run.changes}) == 1
        assert run.changes[-1][0] > 11


def test_standby_takes_deleted_lock_of_dead_leader() -> None:
    election = LeaderElection(make_holder(1))
    election.record_holder(0, 0, make_holder(2))
    election.record_holder(1, 1, None)
    assert election.step(1) is None
    election.record_holder(1 + LEADER_TIMEOUT_SECONDS, 1 + LEADER_TIMEOUT_SECONDS, None)
    assert election.step(1 + LEADER_TIMEOUT_SECONDS) is not None


def test_unreached_leader_is_not_considered_hung() -> None:
    election = LeaderElection(make_holder(1))
    election.record_holder(0, 0, make_holder(2))
    election.record_silence(100)
    assert election.step(100) is None
    election.record_connection()
    assert election.step(100) is not None
