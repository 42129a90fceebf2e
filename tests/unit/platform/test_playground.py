"""The playground's ring of users, and its suggestions for the experiment."""

import asyncio
import random

import pytest

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.fleet.ring_history import MembershipChange
from loadbalancer.platform.playground.stretch import Detour, Magnifier, find_detour
from loadbalancer.platform.playground.suggestions import suggest_comparison
from loadbalancer.platform.playground.traffic import USERS, TrafficGenerator
from loadbalancer.platform.playground.user_ring import UserRing
from loadbalancer.routing.keys import RequestIdKey
from loadbalancer.routing.penalty import PenaltyCause
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.routing.weighted_ring import apply_weights

MEMBERS = {1: "a", 2: "b", 3: "c"}


def make_snapshot(weights, ring="default", load_factor=1.25):
    upstreams = [Upstream(f"r{number}", number, "127.0.0.1", 1, weight) for number, weight in weights.items()]
    return snapshot_maker("consistent-hash", ring, load_factor, random.Random(0))(upstreams)


@pytest.mark.parametrize("weights", [{}, {2: 4}])
def test_only_the_users_of_a_crashed_replica_move(weights):
    ring = apply_weights(Ring.build("default", [1, 2, 3]), weights)
    crash = MembershipChange(0, {1: "a", 2: "b", 3: "c"}, {1: "a", 3: "c"}, weights)
    user_ring = UserRing()

    (change,) = user_ring.describe(ring, [crash], MEMBERS).changes

    moved = {user: move.target for move in change.moves for user in move.users}
    assert moved == {user: list(ring.walk(user))[1] for user in USERS if ring.owner(user) == 2} != {}
    assert (change.left, change.joined) == ({2: "b"}, {})

    # A reset clears the history, and may leave the ring as it is.
    assert user_ring.describe(ring, [], MEMBERS).changes == []


def test_empty_ring_has_no_picture():
    assert UserRing().describe(Ring.build("default", []), [], {}) is None


@pytest.mark.parametrize("dead", [(), (2,)])
@pytest.mark.parametrize(
    ("preset", "weights"),
    [
        ("default", [1, 1, 1]),
        ("default", [1, 4, 2]),
        ("default", [1] * 11 + [30]),
        ("classic", [1, 1, 1]),
        ("classic-sha256", [1, 1, 1]),
    ],
)
def test_stretch_agrees_with_the_routing(preset, weights, dead):
    weights = dict(enumerate(weights, start=1))
    snapshot = make_snapshot({n: weight for n, weight in weights.items() if n not in dead}, preset)
    ring, unweighted = snapshot.ring, Ring.build(preset, snapshot.ring.numbers)
    full_ring = Ring.build(preset, weights)
    magnifier = Magnifier(ring, absent=dead)

    stretches = {key: magnifier.magnify(key) for key in map("user-{}".format, range(1000))}

    for key, stretch in stretches.items():
        chosen = stretch.servers[stretch.chosen]
        assert (chosen.number, chosen.is_out) == (snapshot.pick(RequestIdKey(key)).number, False)
        assert stretch.is_outweighed == (chosen.number != unweighted.owner(key))

        # A scan of each slot finds the same virtual servers, apart from those that are counted as omitted.
        found = []
        for distance in range((stretch.servers[-1].slot - ring.slot_of(key)) % ring.slots + 1):
            slot = (ring.slot_of(key) + distance) % ring.slots
            if full_ring.is_held(slot) and full_ring.slot_owner(slot) in dead:
                found.append((slot, full_ring.slot_owner(slot), True))
            if unweighted.is_held(slot):
                found.append((slot, unweighted.slot_owner(slot), False))

        del found[stretch.chosen : stretch.chosen + stretch.omitted]
        assert [(server.slot, server.number, server.is_out) for server in stretch.servers] == found[:6]

    assert any(server.is_out for each in stretches.values() for server in each.servers) == bool(dead)
    if len(weights) > 6:
        assert any(stretch.omitted for stretch in stretches.values())


def test_moved_users_keep_the_stretch_from_before_the_latest_change():
    ring, survivors = Ring.build("default", MEMBERS), {1: "a", 3: "c"}
    crash, back = MembershipChange(0, MEMBERS, survivors), MembershipChange(1, survivors, MEMBERS)

    def list_crossed_out(stretch):
        return {server.number for server in stretch.servers if server.is_out}

    # The first replica that has left is down, and the second is removed.
    for members in (MEMBERS, survivors):
        for user in UserRing().describe(ring.changed_to(survivors), [crash], members).users:
            assert list_crossed_out(user.stretch) == {2}
            assert (user.earlier is not None) == (ring.owner(user.name) == 2)
            assert user.earlier is None or not list_crossed_out(user.earlier)

    for user in UserRing().describe(ring, [crash, back], MEMBERS).users:
        assert not list_crossed_out(user.stretch)
        assert user.owner != 2 or list_crossed_out(user.earlier) == {2}


def test_removed_replica_that_no_longer_fits_is_not_drawn():
    stretch = Magnifier(Ring.build("classic", range(1, 57)), absent=[57]).magnify("alice")
    assert not any(server.is_out for server in stretch.servers)


@pytest.mark.parametrize(
    ("load_factor", "waiting", "is_moved"), [(1.25, 8, True), (1.25, 7, False), (0, 8, False)]
)
def test_detour_names_the_load_bound(load_factor, waiting, is_moved):
    snapshot = make_snapshot({1: 1, 2: 1, 3: 1}, load_factor=load_factor)
    owner, successor, _ = snapshot.ring.walk("alice")
    for _ in range(waiting):
        snapshot.upstreams[owner - 1].acquire()

    expected = Detour(f"r{owner}", f"r{successor}", "load_bound") if is_moved else None
    assert find_detour(snapshot, "alice") == expected


def test_detour_from_a_failing_owner_does_not_blame_the_load_bound():
    snapshot = make_snapshot({1: 1, 2: 1, 3: 1})
    owner, successor, _ = snapshot.ring.walk("alice")
    for _ in range(6):
        snapshot.upstreams[owner - 1].add_penalty(lambda: 0.0, PenaltyCause.FAILURES, has_key=True)

    assert find_detour(snapshot, "alice") == Detour(f"r{owner}", f"r{successor}", "failures")


@pytest.mark.parametrize("replica", ["a", "b"])
async def test_result_has_a_detour_only_if_the_response_bears_it_out(replica):
    detour, has_responded = Detour("a", "b", "load_bound"), asyncio.Event()

    class Traffic(TrafficGenerator):
        async def fetch(self, request_id):
            has_responded.set()
            return 200, replica

    traffic = Traffic(None, "", lambda user: detour)
    traffic.start(1, has_users=True)
    await has_responded.wait()
    await traffic.close()

    assert traffic.results[0].detour == (detour if replica == "b" else None)


@pytest.mark.wording
@pytest.mark.parametrize(("first", "second"), [("classic", "default"), ("default", "classic")])
def test_experiment_starts_without_the_bound_and_changes_one_setting_at_a_time(first, second):
    assert suggest_comparison(ServiceOptions(ring=first), []).startswith("Turn Load bound off")

    runs = []
    for options, change in (
        (ServiceOptions(ring=first, load_factor=0), f"choose the ring {second}"),
        (ServiceOptions(ring=second, load_factor=0), "turn Load bound on"),
        (ServiceOptions(ring=second), f"choose the ring {first}"),
        (ServiceOptions(ring=first), "add a replica"),
    ):
        assert suggest_comparison(options, runs).startswith("Click Send")
        runs.append(options)
        assert suggest_comparison(options, runs) == f"To compare, {change}, and send again."
