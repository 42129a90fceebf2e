"""Explains a key's replica: by the virtual servers that follow the key, and by the load bound. No I/O."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from heapq import merge
from itertools import islice
from typing import Literal

from loadbalancer.routing.arcs import walk_arcs
from loadbalancer.routing.keys import ClientKey, RequestIdKey
from loadbalancer.routing.ring import Ring, RingFullError
from loadbalancer.routing.routing_file import RoutingFileError
from loadbalancer.routing.snapshot import Snapshot

_DRAWN_SERVERS = 6


@dataclass(frozen=True, slots=True)
class VirtualServer:
    """A point on the ring. `is_out` says that its replica is out of rotation, so that keys pass it.
    `is_new` says that the latest change has added its replica.
    """

    slot: int
    number: int
    is_out: bool
    is_new: bool = False


@dataclass(frozen=True, slots=True)
class Stretch:
    """The part of the ring that follows a key.

    Args:
        servers: The next virtual servers, clockwise. They include the first one of the key's owner.
        chosen: The index of that one.
        omitted: How many virtual servers just before it are left out for lack of space.
        is_outweighed: Whether a nearer virtual server in rotation has lost to the owner's weight.
    """

    servers: list[VirtualServer]
    chosen: int
    omitted: int
    is_outweighed: bool


@dataclass(frozen=True, slots=True)
class Detour:
    """Why the policy sends a key to `target` instead of its `owner`. Both are hostnames."""

    owner: str
    target: str
    reason: Literal["load_bound", "failures"]


class Magnifier:
    """Finds the stretches of a ring that has members. `absent` has the numbers of replicas to cross out, and
    `added` those of the new ones.
    """

    def __init__(self, ring: Ring, absent: Collection[int], added: Collection[int] = ()) -> None:
        self._added = added
        self._ring = self._full_ring = ring

        # A removed replica may no longer fit beside its successors, and is then not drawn.
        with suppress(RingFullError):
            self._full_ring = ring.changed_to({*ring.numbers, *absent})

    def magnify(self, key: str) -> Stretch:
        # The owner comes from the lookup that routes the requests. With weights, it need not be the nearest.
        owner = self._ring.owner(key)

        servers: list[VirtualServer] = []
        has_owner = False
        walk = self._walk(self._ring.slot_of(key))
        for server in walk:
            servers.append(server)
            has_owner = has_owner or server.number == owner
            if has_owner and len(servers) >= _DRAWN_SERVERS:
                break

        position = [server.number for server in servers].index(owner)
        is_outweighed = any(not server.is_out for server in servers[:position])

        omitted = max(0, len(servers) - _DRAWN_SERVERS)
        del servers[position - omitted : position]
        servers += _list_displaced(servers, walk)
        return Stretch(servers, position - omitted, omitted, is_outweighed)

    def _walk(self, start: int) -> Iterator[VirtualServer]:
        # With probing, the virtual servers that stay may shift when a replica leaves. So the full ring gives
        # only the places of the absent replicas.
        present = (
            VirtualServer(arc.slot, arc.number, False, arc.number in self._added)
            for arc in walk_arcs(self._ring, start)
        )
        absent = (
            VirtualServer(arc.slot, arc.number, True)
            for arc in walk_arcs(self._full_ring, start)
            if arc.number not in self._ring.numbers
        )

        # Without absent replicas, the search for the first of them would walk around the whole ring.
        if self._full_ring.numbers == self._ring.numbers:
            return present
        return iter(merge(absent, present, key=lambda server: (server.slot - start) % self._ring.slots))


def _list_displaced(drawn: list[VirtualServer], following: Iterator[VirtualServer]) -> list[VirtualServer]:
    """Return the virtual servers up to the last that was drawn before the new ones came, if they fit."""
    missing = sum(server.is_new for server in drawn)
    if not missing:
        return []

    candidates = list(islice(following, _DRAWN_SERVERS))
    old_indexes = [index for index, server in enumerate(candidates) if not server.is_new]
    return candidates[: old_indexes[missing - 1] + 1] if len(old_indexes) >= missing else []


def find_detour(snapshot: Snapshot, user: str) -> Detour | None:
    """Return why a request of this user would now leave its owner, or None if it would not."""
    if snapshot.ring is None or not snapshot.ring.numbers:
        return None

    # The request itself reports a mistake in a ring file.
    try:
        number, target = snapshot.ring.owner(user), snapshot.policy.pick(RequestIdKey(user))
    except RoutingFileError:
        return None

    if target is None or target.number == number:
        return None

    # Only the load bound moves a plain `ClientKey`. A `RequestIdKey` also leaves an owner that fails.
    owner = next(upstream for upstream in snapshot.candidates if upstream.number == number)
    is_full = snapshot.policy.pick(ClientKey(user)) is not owner
    return Detour(owner.hostname, target.hostname, "load_bound" if is_full else "failures")
