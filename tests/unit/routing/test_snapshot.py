import random
import weakref
from collections import Counter
from fractions import Fraction
from math import ceil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.routing.policies import RoundRobin
from loadbalancer.routing.policy_table import POLICIES
from loadbalancer.routing.snapshot import Snapshot, snapshot_maker
from loadbalancer.routing.upstream import Upstream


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


def test_paused_snapshot_picks_nothing() -> None:
    upstream = Upstream("S1", 1, "fake", 1)
    snapshot = Snapshot((upstream,), RoundRobin([upstream]))
    assert not snapshot.paused
    paused = snapshot.pause(7.0)
    assert (paused.pick("key"), paused.upstreams, paused.paused_until) == (None, (upstream,), 7.0)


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
