"""Weights on the default ring: shares, moved keys and the load bound."""

import math
import random

import pytest

from loadbalancer.routing.keys import ClientKey
from loadbalancer.routing.policies import MIN_CLIENT_KEY_BOUND
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.weighted_ring import apply_weights

KEYS = [f"/page/{number}" for number in range(2000)]


def make_ring(weights):
    return apply_weights(Ring.build("default", weights), weights)


def make_snapshot(weights, ring="default", load_factor=1.25):
    upstreams = [Upstream(f"S{n}", n, "127.0.0.1", n, weight) for n, weight in enumerate(weights, 1)]
    return snapshot_maker("consistent-hash", ring, load_factor, random.Random(1))(upstreams)


@pytest.mark.slow
@pytest.mark.parametrize("weights", [[8, 1, 1], [70, 30], [1000, 999, 500], [20, 1], [3, 1] * 5])
def test_shares_are_proportional(weights):
    shares = make_snapshot(weights).ring.slot_share()
    assert sum(shares.values()) == 1
    assert [*map(float, shares.values())] == pytest.approx([w / sum(weights) for w in weights], rel=0.06)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({1: 1, 2: 1, 3: 1}, {1: 1, 2: 1, 3: 8}),
        ({1: 5, 2: 1, 3: 2}, {1: 5, 2: 1, 3: 9}),
        ({1: 5, 2: 2}, {1: 5, 2: 2, 3: 1}),
        ({1: 2, 2: 2}, {1: 2, 2: 2, 3: 7}),
    ],
)
def test_keys_move_only_to_the_member_that_gains(before, after):
    old, new = make_ring(before), make_ring(after)
    assert {new.owner(key) for key in KEYS if new.owner(key) != old.owner(key)} == {3}


def test_second_choice_is_the_owner_without_the_first():
    ring = make_ring({1: 5, 2: 3, 3: 1, 4: 1})
    without = {number: ring.changed_to({1, 2, 3, 4} - {number}) for number in ring.numbers}
    for key in KEYS:
        first, *others = ring.walk(key)
        assert others == list(without[first].walk(key))


def test_lookup_wraps_around_and_reaches_high_numbers():
    ring = make_ring({1: 2, 300: 1, 1000: 3})
    assert {ring.slot_owner(slot) for slot in range(ring.slots - 3000, ring.slots)} == {1, 300, 1000}
    assert all(sorted(ring.walk(key)) == [1, 300, 1000] for key in KEYS)


def test_only_unequal_weights_on_the_default_ring_change_the_lookup():
    assert make_snapshot([4, 4]).ring == Ring.build("default", [1, 2])
    assert make_snapshot([8, 1], "classic").ring == Ring.build("classic", [1, 2])
    assert make_snapshot([8, 1]).ring != Ring.build("default", [1, 2])


@pytest.mark.parametrize("keys", [KEYS[:500], ["hot"] * 500])
def test_load_bound_is_weighted(keys):
    snapshot = make_snapshot([8, 1, 1])
    for total, key in enumerate(keys, 1):
        upstream = snapshot.pick(key)
        upstream.acquire()
        assert upstream.in_flight <= math.ceil(1.25 * total * upstream.weight / 10)


def test_retries_share_the_load_by_the_remaining_weights():
    snapshot = make_snapshot([8, 3, 1], load_factor=1)
    for key in KEYS[:400]:
        snapshot.pick(key, snapshot.upstreams[:1]).acquire()

    assert [upstream.in_flight for upstream in snapshot.upstreams] == [0, 300, 100]
    assert snapshot.pick("a", snapshot.upstreams) is None


@pytest.mark.parametrize(("load_factor", "expected"), [(1.25, MIN_CLIENT_KEY_BOUND), (0, 20)])
def test_parallel_requests_of_a_client_stay_on_a_light_replica(load_factor, expected):
    snapshot = make_snapshot([8, 1], load_factor=load_factor)
    key = ClientKey(next(key for key in KEYS if snapshot.ring.owner(key) == 2))
    for _ in range(20):
        snapshot.pick(key).acquire()
    assert snapshot.upstreams[1].in_flight == expected
