"""Places the named users on the hash ring, and finds those whom its latest changes have moved. No I/O.

The moves come from the ring's history, and not from the responses. A crashed replica can be back within a
second, before each of its users has sent a request.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from loadbalancer.admin.endpoints.ring import MAX_LISTED_ARCS
from loadbalancer.fleet.ring_history import MembershipChange
from loadbalancer.platform.playground.stretch import Magnifier, Stretch
from loadbalancer.platform.playground.traffic import USERS
from loadbalancer.routing.arcs import Arc, walk_arcs
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.routing_file import RoutingFileError


@dataclass(frozen=True, slots=True)
class _User:
    """A user's place on the ring.

    Args:
        owner: A replica's number.
        earlier: The stretch before the latest change, or None unless that change has moved the user.
    """

    name: str
    slot: int
    owner: int
    stretch: Stretch
    earlier: Stretch | None


@dataclass(frozen=True, slots=True)
class _Move:
    """The users who went from one replica to another, both given by number."""

    source: int
    target: int
    users: list[str]


@dataclass(frozen=True, slots=True)
class _Change:
    """A change of the ring's members at a Unix time. `joined` and `left` have hostnames by number."""

    at: float
    joined: dict[int, str]
    left: dict[int, str]
    moves: list[_Move]


@dataclass(frozen=True, slots=True)
class _Picture:
    """What the page draws. `arcs` is empty if there are too many, and the oldest change comes first."""

    slots: int
    arcs: list[Arc]
    users: list[_User]
    changes: list[_Change]
    hostnames: dict[int, str]


class UserRing:
    """Keeps the latest picture, because rebuilding the earlier rings is too slow for every poll."""

    def __init__(self) -> None:
        self._ring: Ring | None = None
        self._changes: list[MembershipChange] = []
        self._members: Mapping[int, str] = {}
        self._picture: _Picture | None = None

    def describe(
        self, ring: Ring | None, history: Iterable[MembershipChange], members: Mapping[int, str]
    ) -> _Picture | None:
        """Return the picture, or None if the users have no owners.

        Args:
            members: The hostnames of all replicas by number, including those that are out of rotation.
        """
        changes = list(history)
        if ring is self._ring and changes == self._changes and members == self._members:
            return self._picture

        self._ring, self._changes, self._members, self._picture = ring, changes, members, None
        if ring is not None and ring.numbers:
            # The request of a user reports a mistake in a ring file.
            with suppress(RoutingFileError):
                self._picture = _describe_ring(ring, changes, members)
        return self._picture


def _describe_ring(ring: Ring, changes: Sequence[MembershipChange], members: Mapping[int, str]) -> _Picture:
    # A replica that the latest change has removed is crossed out like one that is down.
    hostnames = {**(changes[-1].before if changes else {}), **members}
    magnifier = Magnifier(ring, absent=hostnames.keys() - set(ring.numbers), added=_find_added(changes))
    earlier = _magnify_moved_users(ring, changes)

    is_small = len(ring.numbers) * ring.virtual_servers <= MAX_LISTED_ARCS
    return _Picture(
        slots=ring.slots,
        arcs=list(walk_arcs(ring, 0)) if is_small else [],
        users=[
            _User(name, ring.slot_of(name), ring.owner(name), magnifier.magnify(name), earlier.get(name))
            for name in USERS
        ],
        changes=[_describe_change(ring, change) for change in changes],
        hostnames=hostnames,
    )


def _find_added(changes: Sequence[MembershipChange]) -> set[int]:
    """Return the replicas that have joined in the latest change, except those that have just returned."""
    if not changes:
        return set()
    return set(changes[-1].joined).difference(changes[-2].left if len(changes) > 1 else ())


def _magnify_moved_users(ring: Ring, changes: Sequence[MembershipChange]) -> dict[str, Stretch]:
    """Return the stretches from before the latest change, for the users whom it has moved."""
    if not changes:
        return {}

    old_ring, new_ring = changes[-1].rebuild_rings(ring)
    magnifier = Magnifier(old_ring, absent=changes[-2].left if len(changes) > 1 else ())
    return {name: magnifier.magnify(name) for name in USERS if old_ring.owner(name) != new_ring.owner(name)}


def _describe_change(ring: Ring, change: MembershipChange) -> _Change:
    old_ring, new_ring = change.rebuild_rings(ring)

    moved: dict[tuple[int, int], list[str]] = {}
    for name in USERS:
        source, target = old_ring.owner(name), new_ring.owner(name)
        if source != target:
            moved.setdefault((source, target), []).append(name)

    moves = [_Move(source, target, users) for (source, target), users in sorted(moved.items())]
    return _Change(change.at, change.joined, change.left, moves)
