"""Lazy replication: one test for each known pitfall of the protocol."""

from dataclasses import replace

import pytest

from server.lazy.errors import LogFullError, ReplicaBehindError, ReusedIncarnationError
from server.lazy.messages import TimestampRow
from server.lazy.replica import MAX_ABANDONED_PARTS, LazyReplica
from server.lazy.timestamps import format_label, parse_label, part_name
from tests.support.server.group import LikesAndRatings, ReplicaGroup

LIKE = ["like", "x"]


def set_to(halves: int) -> list[object]:
    return ["set", "u", "m", halves]


DELETE = ["delete", "u", "m"]


def test_update_applies_only_with_enough_copies() -> None:
    group = ReplicaGroup("abc")
    a = group["a"]
    accepted = a.accept(LIKE, "", {}, 0.0)
    assert not a.applied(accepted)
    assert group.value("a").likes.counts == {}
    assert a.waiting("a")[0].update == LIKE
    group.exchange_gossip("a", "b")
    assert a.applied(accepted)
    assert group.value("a").likes.counts == {"x": 1}
    assert a.label({}) == {"a": 1}


def test_leaving_member_does_not_count_as_copy() -> None:
    group = ReplicaGroup("abc")
    a = group["a"]
    a.set_members(2, {"b": False, "c": True})
    group["b"].set_members(2, {"a": True, "c": True, "b": False})
    accepted = a.accept(LIKE, "", {}, 0.0)
    group.exchange_gossip("a", "b")
    assert not a.applied(accepted)
    a.set_members(3, {})  # a is alone
    assert a.applied(accepted)


def test_dead_member_still_counts_toward_required_copies() -> None:
    group = ReplicaGroup("ab")
    a = group["a"]
    a.set_members(2, {}, expected=2)
    accepted = a.accept(LIKE, "", {}, 0.0)
    assert not a.applied(accepted)
    a.set_members(3, {"c": True}, expected=2)
    a.learn("c", TimestampRow({"a": 1}))
    a.advance()
    assert a.applied(accepted)


def test_retry_during_long_partition_applies_once() -> None:
    """The call's ID is retained while a known but unreachable member may also have a record of it."""
    group = ReplicaGroup("abc")
    for name in "ab":
        group[name].accept(LIKE, "call", {}, 0.0)
    for _ in range(4):
        for sender, to in ("bc", "cb", "ba", "ca"):
            group.exchange_gossip(sender, to)
        group.now += 1000
        for name in "abc":
            group[name].settle(group.now)
    assert group.value("c").likes.counts == {"x": 1}
    group.converge()
    assert [group.value(name).likes.counts for name in "abc"] == [{"x": 1}] * 3


def test_joining_member_gets_no_unrequested_snapshot() -> None:
    group = ReplicaGroup("ab")
    group["a"].accept(LIKE, "", {}, 0.0)
    group.converge()
    group["a"].accept(LIKE, "", {}, 0.0)
    assert group["a"].gossip({}).snapshot is not None
    gossip = group["a"].gossip({}, joining=True)
    assert (gossip.snapshot, gossip.records) == (None, {})
    assert group["a"].gossip({"a": 1}, joining=True).records["a"][0].number == 2


def test_partitioned_likes_are_summed() -> None:
    """A merge adds separate likes, 2 + 3 = 5, and does not take the larger count."""
    group = ReplicaGroup("ab", faults=0)
    for _ in range(2):
        group["a"].accept(LIKE, "", {}, 0.0)
    for _ in range(3):
        group["b"].accept(LIKE, "", {}, 0.0)
    group.converge()
    assert [group.value(name).likes.counts["x"] for name in "ab"] == [5, 5]


def test_timestamp_covers_only_logged_records() -> None:
    """If a timestamp advances before its record is in the log, the record is lost forever."""
    group = ReplicaGroup("abc")
    for name in ("a", "b"):
        group[name].accept(LIKE, "", {}, 0.0)
    group.make_gossip("a", "c")  # lost
    second = group["a"].accept(LIKE, "", {}, 0.0)
    late = group["a"].gossip({"a": 1})  # the second record only
    group["c"].receive(late, 0.0)
    assert group["c"].row().timestamp == {}
    group.converge()
    assert group["c"].applied(second)
    for name in "abc":
        replica = group[name]
        for part, last in replica.row().timestamp.items():
            assert replica.log.last(part) == last


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_concurrent_rating_updates_converge(order: str) -> None:
    group = ReplicaGroup("abc")
    group["a"].accept(set_to(2), "", {}, 0.0)
    group["b"].accept(set_to(9), "", {}, 0.0)
    for sender in order:
        group.exchange_gossip(sender, "c")
    group.converge()
    assert {group.value(name).ratings.get("u", "m") for name in "abc"} == {9}  # b's is later in the order


def test_call_accepted_twice_applies_once() -> None:
    group = ReplicaGroup("abc", faults=0)
    group["a"].accept(LIKE, "key", {}, 0.0)
    group["b"].accept(LIKE, "key", {}, 0.0)
    later = group["b"].accept(LIKE, "other", group["b"].label({}), 0.0)
    group.converge()
    for name in "abc":
        assert group[name].applied(later)
        assert group.value(name).likes.counts == {"x": 2}
    repeated = group["c"].accept(LIKE, "key", {}, 0.0)
    assert group["c"].log.last("c") == 0
    assert group["c"].applied(repeated)


def test_applies_updates_in_causal_order() -> None:
    group = ReplicaGroup("abc", faults=0)
    group["a"].accept(LIKE, "", {}, 0.0)
    group.exchange_gossip("a", "b")
    dependent = group["b"].accept(LIKE, "", group["b"].label({}), 0.0)
    group["c"].receive(group.make_gossip("b", "c", "own"), 0.0)  # without the update that it depends on
    assert group["c"].row().timestamp == {"b": 1}
    assert not group["c"].applied(dependent)
    group["c"].receive(group.make_gossip("a", "c", "own"), 0.0)
    assert group["c"].applied(dependent)


def test_rejects_update_while_behind_label() -> None:
    group = ReplicaGroup("abc", faults=0)
    group["a"].accept(LIKE, "", {}, 0.0)
    label = group["a"].label({})
    with pytest.raises(ReplicaBehindError) as behind:
        group["c"].accept(LIKE, "", label, 0.0)
    assert behind.value.missing == {"a": 1}
    assert len(group["c"].log) == 0
    group.exchange_gossip("a", "c")
    group["c"].accept(LIKE, "", label, 0.0)


def test_log_and_ids_are_bounded() -> None:
    group = ReplicaGroup("abc", keep=10.0)
    for number in range(50):
        group.now = float(number)
        group["a"].accept(LIKE, f"id{number}", {}, group.now)
        group.converge(3)
        assert all(len(group[name].log) <= 1 for name in "abc")
        assert all(len(group[name].ids) <= 12 for name in "abc")
    assert group.make_gossip("a", "b").records == {}
    group["a"].accept(LIKE, "", {}, group.now)
    assert [record.number for record in group.make_gossip("a", "b").records["a"]] == [51]


def test_keeps_id_until_record_is_stable() -> None:
    group = ReplicaGroup("abc", keep=10.0)
    group["a"].accept(LIKE, "key", {}, 0.0)
    group.exchange_gossip("a", "b")
    group.now = 100.0
    for name in "ab":
        group[name].settle(group.now)
        assert group[name].ids.get("key") is not None
    group.converge()
    group.now = 200.0
    group.converge()
    assert all(group[name].ids.get("key") is None for name in "abc")


def test_snapshot_preserves_id_age() -> None:
    """Otherwise, IDs never expire while replicas are replaced one after another."""
    group = ReplicaGroup("ab", keep=10.0)
    group["a"].accept(LIKE, "key", {}, 0.0)
    for new_replica, gone in zip("cdef", "abcd", strict=True):
        group.now += 4.0
        group.converge()
        group.join(new_replica, [group.members[1]])
        group.kill(gone)
        group.converge()
    assert [len(group[name].ids) for name in group.members] == [0, 0]
    assert group.value("f").likes.counts == {"x": 1}


def test_full_log_rejects_updates() -> None:
    group = ReplicaGroup("abc", limit=3)
    for _ in range(3):
        group["a"].accept(LIKE, "", {}, 0.0)
    with pytest.raises(LogFullError):
        group["a"].accept(LIKE, "", {}, 0.0)
    group.converge()
    group["a"].accept(LIKE, "", {}, 0.0)


def test_keeps_former_member_log_until_stable() -> None:
    group = ReplicaGroup("abcd", faults=0)
    group["d"].accept(LIKE, "", {}, 0.0)
    label = group["d"].label({})
    group.exchange_gossip("d", "a")
    group.kill("d")
    for name in "bc":
        group["a"].learn(name, group[name].row())
    group["a"].settle(0.0)
    assert "d" in group["a"].log.parts
    group.converge()
    for name in "abc":
        assert group[name].folded == {"d": 1}
        assert group[name].log.parts == []
        assert group[name].has(label)
        assert group.value(name).likes.counts == {"x": 1}


def test_keeps_tombstone_until_stable() -> None:
    group = ReplicaGroup("ab", faults=0)
    group["a"].accept(set_to(4), "", {}, 0.0)
    group.converge()
    group["b"].accept(set_to(8), "", {}, 0.0)  # earlier in the order than the next updates
    for update in (LIKE, LIKE, DELETE):
        group["a"].accept(update, "", {}, 0.0)
    group.exchange_gossip("a", "b")  # b reports its records, also its own one, which a lacks
    for _ in range(3):
        group["a"].settle(0.0)
    assert group.value("a").ratings._tombstones
    group.converge()
    assert [group.value(name).ratings.get("u", "m") for name in "ab"] == [None, None]
    assert [group.value(name).ratings._tombstones for name in "ab"] == [{}, {}]


def test_new_replica_deduplicates_after_snapshot() -> None:
    group = ReplicaGroup("ab", keep=100.0)
    group["a"].accept(LIKE, "key", {}, 0.0)
    group["a"].accept(set_to(3), "", {}, 0.0)
    group.converge()
    assert len(group["a"].log) == 0
    new_replica = group.join("c", ["b"])
    assert group.value("c").dump()[:2] == group.value("a").dump()[:2]
    new_replica.accept(LIKE, "key", {}, 0.0)
    assert new_replica.log.last("c") == 0


def test_ignores_gossip_from_non_members() -> None:
    group = ReplicaGroup("ab", faults=0)
    stranger = LazyReplica("stranger", LikesAndRatings())
    stranger.set_members(1, {"a": True})
    stranger.accept(LIKE, "", {}, 0.0)
    group["a"].receive(stranger.gossip({}), 0.0)
    assert group["a"].row().timestamp == {}


def test_detects_reused_incarnation() -> None:
    group = ReplicaGroup("ab")
    with pytest.raises(ReusedIncarnationError, match=r"\bb\b.*\ba\b"):
        group["a"].learn("b", TimestampRow({"a": 7}))


def test_can_abandon_label_of_removed_replica() -> None:
    group = ReplicaGroup("ab")
    label = {"a": 0, "long-gone": 5}
    assert group["a"].unknown(label) == ["long-gone"]
    assert not group["a"].has(label)
    group["a"].give_up("long-gone")
    assert group["a"].has(label)
    assert group["a"].label(label) == {}


@pytest.mark.parametrize("first", ["ab", "ba"])
def test_different_updates_with_same_id_both_apply(first: str) -> None:
    group = ReplicaGroup("abc", keep=100.0)
    group["a"].accept(["like", "cats"], "key", {}, 0.0)
    group["b"].accept(["like", "dogs"], "key", {}, 0.0)
    messages = {sender: group[sender].gossip({}) for sender in first}
    for sender in first:
        for name in "abc":
            if name != sender:
                group[name].receive(messages[sender], 0.0)
    group.converge()
    assert [group.value(name).likes.counts for name in "abc"] == [{"cats": 1, "dogs": 1}] * 3
    new_replica = group.join("d", ["c"])
    for update in (["like", "cats"], ["like", "dogs"]):
        new_replica.accept(update, "key", {}, 0.0)  # The new replica knows the ID, and ignores the retry.
    assert new_replica.log.last("d") == 0
    assert group.value("d").likes.counts == {"cats": 1, "dogs": 1}


def test_accepts_updates_of_previously_abandoned_member() -> None:
    group = ReplicaGroup("ab")
    for part in group["a"].unknown({"c": 1}):
        group["a"].give_up(part)
    group.join("c", ["b"])
    assert group["a"].unknown({"c": 1}) == []
    assert group["a"].missing({"c": 1}) == {"c": 1}
    group["c"].accept(LIKE, "", {}, 0.0)
    group.converge()
    assert [group.value(name).likes.counts for name in "abc"] == [{"x": 1}] * 3
    assert [len(group[name].log) for name in "abc"] == [0, 0, 0]


def test_forged_labels_do_not_evict_folded_parts() -> None:
    group = ReplicaGroup("abd", faults=0)
    group["d"].accept(LIKE, "", {}, 0.0)
    label = group["d"].label({})
    group.exchange_gossip("d", "a")
    group.kill("d")
    group.converge()
    for number in range(2 * MAX_ABANDONED_PARTS):
        group["a"].give_up(f"invented-{number}")
    assert group["a"].folded == {"d": 1}
    assert group["a"].has(label)
    assert len(group["a"]._abandoned_parts) == MAX_ABANDONED_PARTS


def test_ignores_snapshot_missing_folded_updates() -> None:
    group = ReplicaGroup("abd", faults=0)
    group["d"].accept(LIKE, "", {}, 0.0)
    late = group["b"].gossip({}, whole=True)
    group.exchange_gossip("d", "a")
    row = TimestampRow({"d": 1}, late.row.version)  # b has the record in its log, and not yet in its value
    late = replace(late, row=row, records={"d": list(group["a"].log.after("d", 0))})
    group.kill("d")
    group.converge()
    assert group["a"].folded == {"d": 1}
    group["a"].receive(late, 0.0, joining=True)
    assert group.value("a").likes.counts == {"x": 1}


def test_label_round_trip() -> None:
    part = part_name("Server-1", "some incarnation")
    other = part_name("a_strange name.example", "x")
    label = {part: 12, other: 7}
    assert parse_label(format_label(label)) == label
    assert parse_label("") == {}
    for wrong in ("x", f"{part}:", f"{part}:1|{part}:2", f"{part}:-1", "a~1:1", f"{part}:1|"):
        with pytest.raises(ValueError, match="label"):
            parse_label(wrong)
