import random
import weakref
from collections import Counter
from fractions import Fraction
from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.routing.keys import ClientKey
from loadbalancer.routing.penalty import PenaltyCause
from loadbalancer.routing.policies import RoundRobin
from loadbalancer.routing.policy_table import POLICIES
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream

KEYS = [ClientKey(number) for number in range(60)]


def make_snapshot(policy="consistent-hash", weights=(1, 1, 1), limit=0) -> Snapshot:
    upstreams = [
        Upstream(f"S{number}", number, "fake", 1, weight) for number, weight in enumerate(weights, 1)
    ]
    return snapshot_maker(policy, "default", 1.25, random.Random(1), limit)(upstreams)


def test_slow_start_limits_share() -> None:
    upstreams = [Upstream(f"S{number}", number, "fake", number) for number in (1, 2)]
    upstreams[0].share = 0.25
    snapshot = Snapshot(tuple(upstreams), RoundRobin(upstreams), random.Random(1))
    picks = [snapshot.pick("key") for _ in range(10_000)]
    share = picks.count(upstreams[0]) / len(picks)
    assert 0.1 < share < 0.3, "about a quarter of its normal share, which is half"


def test_single_upstream_ignores_slow_start() -> None:
    upstream = Upstream("S1", 1, "fake", 1)
    upstream.share = 0.1
    snapshot = Snapshot((upstream,), RoundRobin([upstream]))
    assert {snapshot.pick("key") for _ in range(100)} == {upstream}


@pytest.mark.parametrize("policy", POLICIES)
def test_zero_share_gets_no_requests(policy: str) -> None:
    upstreams = [Upstream(f"S{number}", number, "fake", number) for number in (1, 2, 3, 4)]
    make = snapshot_maker(policy, "default", 1.25, random.Random(1))
    snapshot = make(upstreams)
    upstreams[0].share = upstreams[1].share = 0.0
    upstreams[2].share = 0.5
    picks = Counter(snapshot.pick(f"key {number}") for number in range(2000))
    assert picks.keys() == {upstreams[2], upstreams[3]}
    assert picks[upstreams[2]] < picks[upstreams[3]]
    assert snapshot.pick("key", {upstreams[3]}) is upstreams[2]
    upstreams[2].share = upstreams[3].share = 0.0
    assert snapshot.pick("key") is None


@pytest.mark.parametrize("policy", POLICIES)
def test_full_upstream_gets_no_requests(policy: str) -> None:
    snapshot = make_snapshot(policy, limit=2)
    for _ in range(6):
        snapshot.pick(KEYS[0]).acquire()

    assert [upstream.in_flight for upstream in snapshot.upstreams] == [2, 2, 2]
    assert snapshot.pick(KEYS[0]) is None

    snapshot.upstreams[1].release()
    assert {snapshot.pick(key) for key in KEYS} == {snapshot.upstreams[1]}


def test_slow_start_leaves_no_requests_to_a_full_upstream() -> None:
    snapshot = make_snapshot(weights=(1, 1), limit=1)
    starting, full = snapshot.upstreams
    starting.share = 0.1
    full.acquire()
    assert {snapshot.pick(key) for key in KEYS} == {starting}


def test_each_upstream_in_slow_start_takes_its_share_of_what_others_leave() -> None:
    snapshot = make_snapshot()
    first, second, third = snapshot.upstreams
    first.share, second.share = 0.0, 0.25

    keys = [key for key in map(ClientKey, range(3000)) if list(snapshot.ring.walk(key)) == [1, 2, 3]]
    picks = Counter(map(snapshot.pick, keys))
    assert picks.keys() == {second, third}
    assert picks[second] / len(keys) == pytest.approx(0.25, abs=0.06)


def test_keys_keep_their_owners_if_all_upstreams_are_in_slow_start() -> None:
    snapshot = make_snapshot()
    for upstream in snapshot.upstreams:
        upstream.share = 1e-6
    assert all(snapshot.is_owner(key, snapshot.pick(key)) for key in KEYS)


@pytest.mark.parametrize(("until", "maintenance"), [(7.0, False), (0.0, True)])
def test_paused_snapshot_picks_nothing(until: float, maintenance: bool) -> None:
    snapshot = make_snapshot(weights=(1, 0))
    paused = snapshot.pause(until, maintenance=maintenance)
    assert (snapshot.paused, paused.paused) == (False, True)
    assert (paused.upstreams, paused.pausing) == (snapshot.upstreams, (until, maintenance))

    assert paused.pick("key") is None
    assert paused.pick_again("key", ()) is None
    assert paused.pick_backup_replica(snapshot.candidates) is None


@pytest.mark.parametrize("policy", POLICIES)
def test_weight_zero_gets_requests_only_if_there_is_no_other_weight(policy: str) -> None:
    for weights, expected in [((1, 0, 1), {1, 3}), ((0, 0), {1, 2})]:
        snapshot = make_snapshot(policy, weights)
        assert {snapshot.pick(key).number for key in KEYS} == expected


def test_overflow_does_not_go_to_weight_zero() -> None:
    snapshot = make_snapshot(weights=(1, 0), limit=1)
    snapshot.upstreams[0].acquire()
    assert snapshot.pick("key") is None


def test_least_busy_backup_gets_a_request_that_has_failed_on_all_others() -> None:
    snapshot = make_snapshot(weights=(1, 1, 0, 0), limit=2)
    *regular, busy, idle = snapshot.upstreams
    busy.acquire()
    assert snapshot.pick_backup_replica(regular[:1]) is None
    assert snapshot.pick_backup_replica(regular) is idle
    assert snapshot.pick_backup_replica([*regular, idle]) is busy

    idle.share = 0.0
    assert snapshot.pick_backup_replica(regular) is busy
    busy.acquire()
    assert snapshot.pick_backup_replica(regular) is None


@pytest.mark.parametrize("policy", POLICIES)
def test_retry_avoids_an_upstream_whose_last_request_has_failed(policy: str) -> None:
    snapshot = make_snapshot(policy)
    tried, penalized, working = snapshot.upstreams
    penalized.add_penalty(float, PenaltyCause.FAILURES)

    assert {snapshot.pick_again(key, {tried}) for key in KEYS} == {working}
    assert snapshot.pick_again("key", {tried, working}) is penalized


@pytest.mark.parametrize(("policy", "owners"), [("consistent-hash", 1), ("round-robin", 0)])
def test_key_has_an_owner_only_if_the_policy_hashes(policy: str, owners: int) -> None:
    snapshot = make_snapshot(policy)
    assert snapshot.uses_keys is bool(owners)
    assert sum(snapshot.is_owner("key", upstream) for upstream in snapshot.upstreams) == owners
    assert not make_snapshot(policy, weights=()).is_owner("key", snapshot.upstreams[0])


@pytest.mark.parametrize(("policy", "cause"), [("consistent-hash", "rate_limits"), ("round-robin", None)])
def test_says_why_this_or_another_process_avoids_an_upstream(policy: str, cause: str | None) -> None:
    snapshot = make_snapshot(policy)
    here, elsewhere, _ = snapshot.upstreams
    here.add_penalty(float, PenaltyCause.RATE_LIMITS)
    elsewhere.reported_avoidance["a lease"] = PenaltyCause.UNANSWERED

    assert list(map(snapshot.explain_avoidance, snapshot.upstreams)) == [cause, "unanswered", None]


def test_on_retired_is_called_once_when_the_last_request_ends() -> None:
    upstream = Upstream("S1", 1, "fake", 1)
    calls: list[str] = []
    upstream.on_retired.append(lambda: calls.append("retired"))
    upstream.acquire()
    upstream.retire()
    assert calls == []
    upstream.release()
    assert calls == ["retired"]
    upstream.retire()
    assert calls == ["retired"]


HISTORY = st.lists(st.tuples(st.sampled_from(["pick", "pick", "pick", "end", "publish"]), st.integers(0, 63)))


@given(st.sampled_from([1.0, 1.25, 2.0]), HISTORY)
def test_load_bound_holds_across_snapshots(factor: float, history: list[tuple[str, int]]) -> None:
    """An upstream's requests count toward the load bound only while it is in rotation."""
    upstreams = [Upstream(f"S{number}", number, "fake", number) for number in range(1, 7)]
    make = snapshot_maker("consistent-hash", "classic-sha256", factor, random.Random(1))
    snapshot, in_flight = make(upstreams), list[Upstream]()
    for step, choice in history:
        if step == "publish":
            snapshot = make([upstream for place, upstream in enumerate(upstreams) if choice >> place & 1])
        elif step == "end" and in_flight:
            in_flight.pop(choice % len(in_flight)).release()
        elif step == "pick":
            total = sum(upstream.in_flight for upstream in snapshot.upstreams)
            upstream = snapshot.pick(str(choice % 4))
            if upstream is None:
                assert not snapshot.upstreams
                continue
            assert upstream in snapshot.upstreams
            upstream.acquire()
            in_flight.append(upstream)
            assert upstream.in_flight <= ceil(Fraction(factor) * (total + 1) / len(snapshot.upstreams))


@given(HISTORY)
def test_least_connections_holds_across_snapshots(
    history: list[tuple[str, int]],
) -> None:
    upstreams = [Upstream(f"S{number}", number, "fake", number) for number in range(1, 7)]
    make = snapshot_maker("least-connections", "default", 0, random.Random(1))
    snapshot, in_flight = make(upstreams), list[Upstream]()
    for step, choice in history:
        if step == "publish":
            snapshot = make([upstream for place, upstream in enumerate(upstreams) if choice >> place & 1])
        elif step == "end" and in_flight:
            in_flight.pop(choice % len(in_flight)).release()
        elif step == "pick" and snapshot.upstreams:
            upstream = snapshot.pick("key")
            assert upstream is not None
            assert upstream.in_flight == min(other.in_flight for other in snapshot.upstreams)
            upstream.acquire()
            in_flight.append(upstream)


@pytest.mark.parametrize("factor", [1.0, 1.25])
def test_slow_start_overflow_respects_load_bound(factor: float) -> None:
    upstreams = [Upstream(f"S{number}", number, "fake", number) for number in range(1, 5)]
    upstreams[0].share = 0.5
    snapshot = snapshot_maker("consistent-hash", "default", factor, random.Random(1))(upstreams)
    for key in range(400):
        total = sum(upstream.in_flight for upstream in upstreams)
        upstream = snapshot.pick(str(key))
        assert upstream is not None
        upstream.acquire()
        # The bound for the remaining requests counts the other three upstreams only.
        assert upstream.in_flight <= ceil(Fraction(factor) * (total + 1) / 3)


def test_equal_services_share_ring() -> None:
    makers = [snapshot_maker("consistent-hash", "default", 0, random.Random(1)) for _ in range(2)]
    rings = [weakref.ref(make([Upstream("S", 77, "127.0.0.1", 1)]).ring) for make in makers]
    assert rings[0]() is rings[1]() is not None
    for make in makers:
        make([])
    assert rings[0]() is None
