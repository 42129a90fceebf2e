"""Requests avoid a replica that does badly, unless their key or a deployment needs it."""

import random
from collections import Counter

import pytest

from loadbalancer.routing.keys import ClientKey, RandomKey, RequestIdKey
from loadbalancer.routing.penalty import PENALTY_SECONDS, PenaltyCause
from loadbalancer.routing.policies import MAX_CHOICES
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.steering import FAILING_STREAK, LAST_PLACE_SECONDS, MAX_BASELINE
from loadbalancer.routing.upstream import Upstream

LOAD_AWARE = ["consistent-hash", "least-connections", "power-of-two", "peak-ewma", "prequal"]


class Rotation:
    def __init__(self, policy="consistent-hash", weights=(1, 1, 1), load_factor=1.25, canary=0):
        self.now = 0.0
        self.upstreams = {
            number: Upstream(f"S{number}", number, "127.0.0.1", 1, weight, version=int(number == canary))
            for number, weight in enumerate(weights, 1)
        }
        make_snapshot = snapshot_maker(policy, "default", load_factor, random.Random(1))
        self.snapshot = make_snapshot(list(self.upstreams.values()))

    def penalize(self, *numbers, times=FAILING_STREAK, is_failure=True):
        cause = PenaltyCause.FAILURES if is_failure else PenaltyCause.UNANSWERED
        for number in numbers * times:
            self.upstreams[number].add_penalty(lambda: self.now, cause)

    def fail_own_keys(self, *numbers, times=FAILING_STREAK):
        for number in numbers * times:
            self.upstreams[number].add_penalty(lambda: self.now, PenaltyCause.FAILURES, has_key=True)

    def fail_and_recover(self, *numbers, times):
        self.penalize(*numbers, times=times)
        for number in numbers:
            self.upstreams[number].end_penalty()

    def route(self, keys, *, overlap=False):
        numbers = []
        for key in keys:
            upstream = self.snapshot.pick(key)
            numbers.append(upstream.number)
            if overlap:
                upstream.acquire()
        return numbers

    def list_owners(self):
        return [self.snapshot.ring.owner(key) for key in make_keys()]


def make_keys(key_type=RandomKey):
    return [key_type(number) for number in range(120)]


@pytest.mark.parametrize(("weights", "expected"), [((1, 1, 1), [40, 40, 40]), ((4, 1, 1), [80, 20, 20])])
def test_owner_wins_a_tie_and_loads_follow_the_weights(weights, expected):
    rotation = Rotation(weights=weights)
    assert rotation.route(make_keys()) == rotation.list_owners()

    loads = Counter(rotation.route(make_keys(), overlap=True))
    assert [loads[number] for number in (1, 2, 3)] == pytest.approx(expected, abs=2)


@pytest.mark.parametrize("policy", LOAD_AWARE)
@pytest.mark.parametrize("key_type", [RandomKey, str])
@pytest.mark.parametrize("weights", [(1, 1, 1), (1, 2, 3), (1,) * 12], ids=str)
def test_failing_replicas_come_last_however_idle_they_are(policy, key_type, weights):
    rotation = Rotation(policy, weights)
    rotation.penalize(*range(2, len(weights) + 1))
    assert set(rotation.route(make_keys(key_type), overlap=True)) == {1}

    rotation.now += LAST_PLACE_SECONDS
    assert set(rotation.route(make_keys(key_type))) != {1}


@pytest.mark.parametrize("policy", LOAD_AWARE)
def test_replicas_serve_if_all_are_failing(policy):
    rotation = Rotation(policy)
    rotation.penalize(1, 2, 3)
    assert set(rotation.route(make_keys(), overlap=True)) == {1, 2, 3}


@pytest.mark.parametrize("policy", LOAD_AWARE)
def test_abandoned_request_counts_as_load_for_a_while(policy):
    rotation = Rotation(policy)
    rotation.penalize(2, times=3, is_failure=False)
    assert rotation.route(make_keys()).count(2) <= 1

    rotation.now += PENALTY_SECONDS
    assert rotation.route(make_keys()).count(2) > 20


@pytest.mark.parametrize("policy", LOAD_AWARE)
@pytest.mark.parametrize("streak", [6, 1000])
def test_only_failures_beyond_the_baseline_count(policy, streak):
    rotation = Rotation(policy)
    rotation.fail_and_recover(1, 2, 3, times=streak)
    rotation.penalize(2, times=min(streak, MAX_BASELINE))
    assert rotation.route(make_keys()).count(2) > 20

    rotation.penalize(2)
    assert 2 not in rotation.route(make_keys(), overlap=True)


@pytest.mark.parametrize(
    ("recovered", "seconds", "is_failure"),
    [((2, 3), 0, True), ((1, 2, 3), PENALTY_SECONDS, True), ((1, 2, 3), 0, False)],
    ids=["one replica never fails", "long ago", "abandoned"],
)
def test_baseline_excuses_only_recent_failures_that_all_replicas_share(recovered, seconds, is_failure):
    rotation = Rotation()
    rotation.fail_and_recover(*recovered, times=6)
    rotation.now += seconds

    rotation.penalize(2, times=1, is_failure=is_failure)
    assert 2 not in rotation.route(make_keys())


@pytest.mark.parametrize("policy", LOAD_AWARE)
def test_failing_canary_gets_its_share(policy):
    rotation = Rotation(policy, canary=2)
    rotation.penalize(2)
    assert rotation.route(make_keys()).count(2) > 20


@pytest.mark.parametrize(("key_type", "load_factor"), [(ClientKey, 1.25), (RandomKey, 0)])
def test_key_keeps_its_owner(key_type, load_factor):
    rotation = Rotation(load_factor=load_factor)
    rotation.penalize(2)
    rotation.upstreams[1].add_in_flight(5)
    assert rotation.route(make_keys(key_type)) == rotation.list_owners()


def test_owner_wins_a_tie_between_busy_replicas():
    rotation = Rotation()
    for upstream in rotation.upstreams.values():
        upstream.add_in_flight(3)
    assert rotation.route(make_keys()) == rotation.list_owners()


def test_idle_replica_gets_no_request_that_a_much_larger_one_serves_sooner():
    rotation = Rotation(weights=(8, 1))
    rotation.upstreams[1].add_in_flight(6)
    assert rotation.route(make_keys()) == rotation.list_owners()

    rotation.upstreams[1].acquire()
    assert set(rotation.route(make_keys())) == {2}


@pytest.mark.parametrize(("distance", "is_found"), [(MAX_CHOICES - 1, True), (MAX_CHOICES, False)])
def test_request_without_a_key_compares_a_limited_number_of_replicas(distance, is_found):
    rotation = Rotation(weights=(1,) * 12)
    key = next(key for key in make_keys() if rotation.snapshot.ring.owner(key) == 1)
    idle = 1 + distance
    for number in rotation.upstreams.keys() - {idle}:
        rotation.upstreams[number].acquire()

    assert rotation.route([key]) == [idle if is_found else 1]


@pytest.mark.parametrize("policy", LOAD_AWARE)
def test_retry_does_not_return_to_an_idle_replica(policy):
    rotation = Rotation(policy)
    idle, *busy = upstreams = rotation.snapshot.upstreams
    for upstream in busy:
        upstream.add_in_flight(5)

    assert {rotation.snapshot.pick(key, {idle}) for key in make_keys()} == set(busy)
    assert rotation.snapshot.pick(RandomKey(1), upstreams) is None


def test_request_id_leaves_only_an_owner_that_fails_all_its_keys():
    rotation, keys = Rotation(), make_keys(RequestIdKey)
    rotation.fail_own_keys(2, times=FAILING_STREAK - 1)
    assert rotation.route(keys) == rotation.list_owners()

    rotation.fail_own_keys(2, times=1)
    without_failing = rotation.snapshot.ring.changed_to([1, 3])
    assert rotation.route(keys) == [without_failing.owner(key) for key in keys]
    assert rotation.route(make_keys(ClientKey)) == rotation.list_owners()

    rotation.fail_own_keys(1, 3)
    assert rotation.route(keys) == rotation.list_owners(), "no replica is better"


def test_the_others_share_the_requests_of_an_avoided_replica():
    rotation = Rotation()
    rotation.penalize(2, times=1)
    numbers = rotation.route(map(RandomKey, range(1000)))
    assert [numbers.count(1), numbers.count(3)] == pytest.approx([500, 500], abs=50)


@pytest.mark.parametrize("policy", ["consistent-hash", "least-connections"])
def test_first_replica_to_recover_from_an_outage_is_not_flooded(policy):
    rotation = Rotation(policy)
    rotation.penalize(2, 3, times=500, is_failure=False)

    loads = Counter(rotation.route(make_keys(), overlap=True))
    assert loads[2] < loads[1] < loads.total() / 2


def test_hot_key_spills_only_onto_working_replicas():
    rotation, key = Rotation(), ClientKey("alice")
    owner, failing, working = rotation.snapshot.ring.walk(key)
    rotation.penalize(failing)
    rotation.now += LAST_PLACE_SECONDS
    assert Counter(rotation.route([key] * 80, overlap=True)) == {owner: 50, working: 30}


def test_hot_key_spills_past_a_replica_whose_penalty_fills_it():
    rotation, key = Rotation(), "hot"
    owner, penalized, working = rotation.snapshot.ring.walk(key)
    rotation.penalize(penalized, times=1, is_failure=False)
    assert rotation.route([key] * 2, overlap=True) == [owner, working]


def test_slow_start_moves_each_key_once():
    rotation, history = Rotation(), []
    for step in range(1, 21):
        rotation.upstreams[3].share = step / 20
        history.append([number == 3 for number in rotation.route(make_keys(ClientKey))])

    assert all(list(steps) == sorted(steps) for steps in zip(*history, strict=True))
    assert sum(history[9]) == pytest.approx(sum(history[-1]) / 2, rel=0.4)


def test_idle_replica_in_slow_start_attracts_no_further_requests():
    rotation = Rotation()
    rotation.upstreams[3].share = 0.2
    assert rotation.route(make_keys(), overlap=True).count(3) < 16


@pytest.mark.parametrize("policy", ["consistent-hash", "least-connections", "power-of-two"])
def test_overloaded_replica_gets_half_its_share(policy):
    rotation = Rotation(policy)
    rotation.upstreams[3].share = 0.5
    numbers = rotation.route(map(RandomKey, range(600)), overlap=True)
    assert numbers.count(3) / 600 == pytest.approx(0.18, abs=0.03)


def test_least_connections_follows_a_share_that_falls_and_rises():
    rotation = Rotation("least-connections", weights=(1, 1))
    first, second = rotation.snapshot.upstreams
    first.add_in_flight(2)
    second.add_in_flight(3)

    for share, expected in [(1.0, first), (0.5, second), (1.0, first)]:
        first.share = share
        assert rotation.snapshot.policy.pick("") is expected


@pytest.mark.parametrize("recovered", [2, 3])
def test_least_connections_notices_a_recovery_while_another_penalty_lasts(recovered):
    rotation = Rotation("least-connections")
    rotation.penalize(2, 3, times=4, is_failure=False)
    rotation.upstreams[1].acquire()
    assert set(rotation.route(make_keys())) == {1}

    rotation.upstreams[recovered].end_penalty()
    assert rotation.route(make_keys()[:2])[-1] == recovered
