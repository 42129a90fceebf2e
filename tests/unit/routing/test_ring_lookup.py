"""The ring lookup picks what the snapshot picks, also when a program has extended or patched the routing."""

import random
from dataclasses import replace
from typing import Any

import pytest

from loadbalancer.routing.keys import ClientKey, RandomKey
from loadbalancer.routing.penalty import PenaltyCause
from loadbalancer.routing.policies import ConsistentHash
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.ring_lookup import RingLookup, make_ring_lookup
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream


def make_snapshot(
    numbers: list[int], ring: str = "default", factor: float = 1.25, limit: int = 0
) -> Snapshot:
    upstreams = [Upstream(f"S{number}", number, "127.0.0.1", 1) for number in numbers]
    return snapshot_maker("consistent-hash", ring, factor, random.Random(1), limit)(upstreams)


def make_lookup(snapshot: Snapshot) -> RingLookup:
    lookup = make_ring_lookup(snapshot)
    assert lookup is not None
    return lookup


@pytest.mark.parametrize(
    ("numbers", "ring", "factor", "limit"),
    [
        ([1], "default", 1.25, 0),
        ([1, 2, 3], "default", 1.25, 0),
        ([1, 2, 3], "default", 0, 0),
        ([1, 2, 3], "default", 1.25, 6),
        ([1, 2, 3], "default", 1, 1),
        ([1, 2, 3, 4], "classic", 1.1, 2),
        ([2, 5, 300], "default", 1, 0),
        ([*range(1, 21)], "default", 1, 0),
        ([1, 2, 3, 4], "classic", 1.1, 0),
    ],
)
@pytest.mark.parametrize("key_type", [str, ClientKey, RandomKey])
def test_matches_snapshot(
    key_type: type[str], numbers: list[int], ring: str, factor: float, limit: int
) -> None:
    snapshot, rng = make_snapshot(numbers, ring, factor, limit), random.Random(2)
    lookup, in_flight = make_lookup(snapshot), list[Upstream]()
    for number in range(600):
        snapshot.upstreams[0].share = 0.0 if number > 500 else 1.0
        if number > 100 and rng.random() < 0.1 and not limit:
            holder = rng.choice(snapshot.upstreams)
            holder.acquire()
            holder.add_background(object(), sent_at=0.0)
        if number > 250:
            rng.choice(snapshot.upstreams).add_penalty(float, PenaltyCause.FAILURES)
            if rng.random() < 0.4:
                rng.choice(snapshot.upstreams).penalty = None

        upstream = lookup.pick(key_type(number), key_type is RandomKey)
        assert upstream is snapshot.pick(key_type(number))
        if upstream is not None:
            upstream.acquire()
            in_flight.append(upstream)
        while in_flight and rng.random() < 0.47:
            in_flight.pop(rng.randrange(len(in_flight))).release()


@pytest.mark.parametrize("target", ["Snapshot.pick", "ConsistentHash.pick", "policy.pick", "Ring.owner"])
def test_obeys_later_patch(monkeypatch: pytest.MonkeyPatch, target: str) -> None:
    snapshot = make_snapshot([1, 2, 3])
    lookup, last = make_lookup(snapshot), snapshot.upstreams[-1]
    owners = {"Snapshot": Snapshot, "ConsistentHash": ConsistentHash, "policy": snapshot.policy, "Ring": Ring}
    owner, _, name = target.partition(".")
    monkeypatch.setattr(owners[owner], name, lambda *_: last.number if name == "owner" else last)
    assert {lookup.pick(str(number)) for number in range(30)} == {last}


def test_does_not_apply_to_subclass_or_empty_snapshot() -> None:
    class CustomHash(ConsistentHash):
        def pick(self, *_: Any, **__: Any) -> None:
            return None

    snapshot = make_snapshot([1, 2, 3])
    assert snapshot.ring is not None
    assert (
        make_ring_lookup(replace(snapshot, policy=CustomHash(snapshot.upstreams, snapshot.ring, 0))) is None
    )
    assert make_ring_lookup(make_snapshot([])) is None


def test_overflow_does_not_go_to_weight_zero() -> None:
    regular, drained = Upstream("S1", 1, "127.0.0.1", 1), Upstream("S2", 2, "127.0.0.1", 2, weight=0)
    snapshot = snapshot_maker("consistent-hash", "default", 1.25, random.Random(1), 1)([regular, drained])

    regular.acquire()
    assert make_lookup(snapshot).pick("key") is None
