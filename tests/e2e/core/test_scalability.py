"""The cost of a pick and of a ring change with many replicas: counted in executed lines."""

import random
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import pytest

from loadbalancer.routing.policy_table import POLICIES
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream
from tests.support.operations import count_operations

KEYS = [f"key-{number}" for number in range(200)]

MAX_COST_RATIO = 2
"""Maximum ratio of costs. A cost that grows with the number of replicas gives about 300."""

WEIGHTS = (5, 1, 1)


class CountedUpstream(Upstream):
    """Executes a line whenever it is read or compared, so a scan by a built-in function counts too."""

    def __getattribute__(self, name: str) -> Any:
        return super().__getattribute__(name)

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)


def make_snapshot(name: str, n: int, busy: int = 2) -> Snapshot:
    weights = WEIGHTS if name.startswith("weighted-") else (1, 1, 1)
    policy = "consistent-hash" if name == "weighted-ring" else name
    upstreams = [
        CountedUpstream(f"Server-{number}", number, "127.0.0.1", number, weights[number % 3])
        for number in range(1, n + 1)
    ]
    for upstream in upstreams:
        upstream.add_in_flight(busy)
    return snapshot_maker(policy, "default", 1.25, random.Random(1))(upstreams)


def assert_similar_cost(few: Callable[[], object], many: Callable[[], object]) -> None:
    """Check that work on many replicas costs about as much as on few, once their caches are warm."""
    few()
    many()
    assert count_operations(many) <= MAX_COST_RATIO * count_operations(few)


def pick_all(snapshot: Snapshot) -> None:
    """Pick a replica for each key, and another one as after a failure."""
    failed = snapshot.upstreams[:1]
    for key in KEYS:
        for tried in ((), failed):
            upstream = snapshot.pick(key, tried)
            assert upstream is not None
            upstream.acquire()
            upstream.release()


@pytest.mark.parametrize("name", [*POLICIES, "weighted-ring"])
def test_pick_cost_is_independent_of_replica_count(name: str) -> None:
    few, many = make_snapshot(name, 3), make_snapshot(name, 1000)
    assert_similar_cost(lambda: pick_all(few), lambda: pick_all(many))


def test_overflow_pick_cost_is_independent_of_replica_count() -> None:
    few, many = make_snapshot("consistent-hash", 3), make_snapshot("consistent-hash", 1000)
    for snapshot in (few, many):
        hot = snapshot.pick(KEYS[0])
        assert hot is not None
        hot.add_in_flight(1000)
        assert snapshot.pick(KEYS[0]) not in (None, hot)
    assert_similar_cost(lambda: [few.pick(KEYS[0]) for _ in KEYS], lambda: [many.pick(KEYS[0]) for _ in KEYS])


def test_ring_change_cost_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    # A ring that an earlier test still holds would be shared, and so cost nothing.
    monkeypatch.setattr("loadbalancer.routing.snapshot._rings", WeakValueDictionary())

    def change(n: int) -> Callable[[], object]:
        upstreams = [Upstream(f"Server-{number}", number, "fake", number) for number in range(1, n + 1)]
        make = snapshot_maker("consistent-hash", "default", 1.25, random.Random(1))
        make(upstreams)
        return lambda: (make(upstreams[1:]), make(upstreams))

    # A change reads each member a few times, but it does not visit the slots of the other members.
    assert count_operations(change(100)) <= 25 * 100
