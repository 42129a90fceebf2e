"""Membership: which replicas get which list of members, and when."""

import random

from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.fleet.rules.member_list_delivery import (
    MAX_BACKOFF_SECONDS,
    MemberListEntry,
    MemberListTracker,
    MemberListUpdate,
)


def make_member(number: int, incarnation: str | None = "a", state: str = "up") -> MemberListEntry:
    address = f"127.0.0.1:{number}" if incarnation else None
    own = f"{incarnation}{number}" if incarnation else None
    return MemberListEntry(f"Server-{number}", number, own, address, state)


def make_peer_list() -> MemberListTracker:
    return MemberListTracker(100, random.Random(1))


def names(notifications: list[MemberListUpdate]) -> list[str]:
    return [notification.recipient.hostname for notification in notifications]


def test_notifies_each_addressable_member_once() -> None:
    peers = make_peer_list()
    peers.update([make_member(1), make_member(2, state="starting"), make_member(3, None, "down")])
    notifications = peers.take_due_updates(0)
    assert names(notifications) == ["Server-1", "Server-2"]
    assert peers.take_due_updates(0) == []  # The orders are in progress.
    for notification in notifications:
        peers.acknowledge(notification)
    assert peers.next_due_time() is None
    assert peers.take_due_updates(1000) == []
    assert notifications[0].as_dict()["you"] == "Server-1"
    assert [each["state"] for each in notifications[0].as_dict()["members"]] == ["up", "starting", "down"]  # type: ignore[attr-defined]


def test_unchanged_list_is_not_resent() -> None:
    peers = make_peer_list()
    peers.update([make_member(1)])
    peers.acknowledge(peers.take_due_updates(0)[0])
    peers.update([make_member(1)])
    assert peers.next_due_time() is None


def test_change_increments_version_and_notifies_all() -> None:
    peers = make_peer_list()
    peers.update([make_member(1)])
    first = peers.take_due_updates(0)[0]
    peers.acknowledge(first)
    peers.update([make_member(1), make_member(2)])
    notifications = peers.take_due_updates(0)
    assert names(notifications) == ["Server-1", "Server-2"]
    assert all(notification.version > first.version for notification in notifications)


def test_change_during_delivery_is_sent_afterwards() -> None:
    peers = make_peer_list()
    peers.update([make_member(1)])
    first = peers.take_due_updates(0)[0]
    peers.update([make_member(1), make_member(2, None, "starting")])
    assert peers.take_due_updates(0) == []
    peers.acknowledge(first)
    [second] = peers.take_due_updates(0)
    assert len(second.members) == 2


def test_failed_delivery_backs_off() -> None:
    peers, now, pauses = make_peer_list(), 0.0, []
    peers.update([make_member(1)])
    for count in range(1, 12):
        [notification] = peers.take_due_updates(now)
        assert peers.record_failure(notification, now) == count
        again = peers.next_due_time()
        assert again is not None
        assert peers.take_due_updates(again - 0.001) == []
        pauses.append(again - now)
        now = again
    assert pauses[0] < pauses[3] < MAX_BACKOFF_SECONDS
    assert max(pauses) <= MAX_BACKOFF_SECONDS


def test_notifies_new_incarnation() -> None:
    peers = make_peer_list()
    peers.update([make_member(1, "a")])
    peers.acknowledge(peers.take_due_updates(0)[0])
    peers.update([make_member(1, "b")])
    assert [notification.recipient.incarnation for notification in peers.take_due_updates(0)] == ["b1"]


def test_ignores_response_of_removed_member() -> None:
    peers = make_peer_list()
    peers.update([make_member(1), make_member(2)])
    notifications = peers.take_due_updates(0)
    peers.update([make_member(1)])
    peers.acknowledge(notifications[1])
    assert peers.record_failure(notifications[1], 0) == 0
    peers.acknowledge(notifications[0])
    assert names(peers.take_due_updates(0)) == ["Server-1"]


@given(st.lists(st.tuples(st.sampled_from(["join", "leave", "ack", "fail"]), st.integers(0, 5)), max_size=60))
def test_all_members_converge_on_last_list(events: list[tuple[str, int]]) -> None:
    peers, now = make_peer_list(), 0.0
    present = {0: make_member(0)}
    peers.update([*present.values()])
    in_flight = peers.take_due_updates(now)
    delivered: list[MemberListUpdate] = []

    for step, (event, number) in enumerate(events):
        now += 0.5
        if event == "join":
            present.setdefault(number, make_member(number, f"{step}-"))
        elif event == "leave":
            present.pop(number, None)
        elif in_flight:
            notification = in_flight.pop(number % len(in_flight))
            if event == "ack":
                peers.acknowledge(notification)
                delivered.append(notification)
            else:
                peers.record_failure(notification, now)

        peers.update([*present.values()])
        in_flight += peers.take_due_updates(now)
        waiting = [notification.recipient.incarnation for notification in in_flight]
        assert len(waiting) == len(set(waiting))

    # The first round ends the deliveries of outdated lists, and the second delivers the last list.
    for _ in range(2):
        for notification in in_flight:
            peers.acknowledge(notification)
            delivered.append(notification)
        now += MAX_BACKOFF_SECONDS + 1
        in_flight = peers.take_due_updates(now)

    assert in_flight == []
    assert peers.next_due_time() is None
    last_lists = {notification.recipient: notification.members for notification in delivered}
    for member in present.values():
        assert last_lists.get(member) == tuple(present.values())
