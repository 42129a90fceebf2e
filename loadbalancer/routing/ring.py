"""Consistent hash ring with M slots. Each member (replica) has K points on the ring, called virtual servers.

Each virtual server occupies one slot. A key belongs to the owner of the first occupied slot at or after the
key's slot, clockwise (Karger et al., "Consistent Hashing and Random Trees", 1997). A lookup costs one hash
and one index operation if the slot is occupied or cached. Otherwise it searches for the next occupied slot
and caches that owner in the slots before it, so a membership change only has to write occupied slots. Lookup
results depend only on the preset and the set of member numbers.

Keys that move when a member joins or leaves:

- With `default`, only that member's keys move, because a virtual server never moves to another slot (see
  `placement`).
- With the classic presets, members are placed in the order of their numbers, and a virtual server whose slot
  is occupied probes for a free one. If the member with the highest number joins or leaves, only its own keys
  move. If another member leaves, the virtual servers that it displaced move toward their preferred slots,
  which may free slots for others. Keys can therefore move between two remaining members. If the member
  returns, the ring is restored.

The peak-to-mean ratio is the largest member's share of the slots divided by the mean share. For the `default`
preset, measured exactly over all slots, it is at most 1.027 for members 1 … N at every N from 2 to 100 (the
worst is N = 36), and at most 1.039 over 400 random sets of 2 to 100 members out of 128 or 251. For members 1
… N it is 1.010 at N = 200, 1.032 at 500 and 1.068 at 1,000.
"""

import functools
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import compress
from mmap import ACCESS_COPY, mmap
from types import MappingProxyType
from typing import Final

from mypy_extensions import mypyc_attr

from loadbalancer.routing import hashing
from loadbalancer.routing.own_ring import OwnRing, get_probing
from loadbalancer.routing.placement import (
    HELD,
    STRATA,
    WIDTH,
    Placement,
    Probing,
    Unshared,
    linear,
    place_by_probing,
    place_in_strata,
)

MAX_NUMBER: Final = (1 << 16) - 1
"""The largest number that can identify a member of a ring."""

_MARK: Final = bytes([HELD])
_DEFAULT_HASH: Final = hashing.hash_text


class RingFullError(ValueError):
    """The ring has too few slots for the requested number of members."""


@dataclass(frozen=True)
class RingPreset:
    """The size and the hash functions of one kind of consistent hash ring.

    Args:
        name: A value of the option `--ring`.
        slots: M, the number of slots.
        virtual_servers: K, the number of points that each member has on the ring.
        capacity: The maximum number of members.
        hash_key: H, which hashes a key. The key's slot is H mod M.
        hash_point: Φ, which hashes a member's number and a virtual server's index j = 1 … K. The virtual
            server prefers the slot Φ mod M. None for the `default` ring, which uses `place_in_strata`
            instead.
        probing: How a virtual server finds a free slot if the one that it prefers is occupied.
        warnings: The definitions of a ring file that look like settings, but have no effect.
    """

    name: str
    slots: int
    virtual_servers: int
    capacity: int
    hash_key: Callable[[str], int]
    hash_point: Callable[[int, int], int] | None
    probing: Probing = linear
    warnings: tuple[str, ...] = ()

    def place(
        self, members: Sequence[int], probing: Probing, former: Sequence[int], placement: Placement
    ) -> Placement:
        """Assign the virtual servers of `members` to slots, and return the result. `placement` is the
        assignment for the `former` members, which the `default` ring may reuse to save time.
        """
        if self.hash_point is None:
            return place_in_strata(members, former, placement)
        return place_by_probing(members, self.slots, self.virtual_servers, self.hash_point, probing)


PRESETS: Mapping[str, RingPreset] = MappingProxyType(
    {
        preset.name: preset
        for preset in (
            RingPreset("classic", 512, 9, 56, hashing.classic_key, hashing.classic_point),
            RingPreset("classic-modified", 512, 9, 56, hashing.modified_key, hashing.modified_point),
            RingPreset("classic-sha256", 512, 9, 56, hashing.sha256_key, hashing.sha256_point),
            RingPreset("default", STRATA * WIDTH, STRATA, 1000, hashing.hash_text, None),
        )
    }
)


def capacity(preset_name: str | OwnRing) -> int:
    """Return the maximum number of replicas that fit on the ring that a `--ring` value selects.

    Raises:
        ValueError: There is no such preset.
    """
    return preset_of(preset_name).capacity


def _write_nothing(_slot: int) -> None:
    """The `_write` of a complete ring. Compiled, a lambda would keep the ring from being copied."""


@mypyc_attr(weakrefs=True)
@dataclass(frozen=True)
class Ring:
    """A consistent hash ring with a fixed set of members. Create one with `Ring.build`."""

    preset: RingPreset
    probing: Probing
    numbers: tuple[int, ...]
    """The members' numbers, ascending."""
    _held: bytearray | mmap = field(repr=False, compare=False)
    """For each slot, `HELD` if a virtual server occupies it, otherwise 0."""
    _owners: "bytearray | mmap | array[int]" = field(repr=False, compare=False)
    """For each occupied slot, the number of the member that occupies it. For a free slot, the number of the
    member that owns its keys if a lookup has cached it, otherwise 0.
    """
    _write: Callable[[int], None] = field(default=_write_nothing, repr=False, compare=False)
    """Computes the placement around a slot on demand (see `Unshared`). It must be called before `_held` or
    `_owners` is read at that slot.
    """

    @classmethod
    def build(
        cls, preset_name: str | OwnRing | RingPreset, numbers: Iterable[int], probing: Probing | None = None
    ) -> "Ring":
        """Build the ring for a set of members.

        Args:
            preset_name: A key of `PRESETS`, a ring file, or a custom preset.
            numbers: The members' ring numbers, starting at 1, in any order. May be empty.
            probing: `linear`, `quadratic`, or None for that of the preset. The `default` preset ignores it.

        Raises:
            RingFullError: The ring has too few slots for these members.
            ValueError: The preset is unknown, or a number is out of range.
        """
        preset = preset_name if isinstance(preset_name, RingPreset) else preset_of(preset_name)
        return _empty_ring(preset, probing or preset.probing).changed_to(numbers)

    def changed_to(self, numbers: Iterable[int]) -> "Ring":
        """Return a ring of the same kind with a different set of members. If most members stay, this is
        faster than `build`.

        Args:
            numbers: The ring numbers of all members of the new ring, starting at 1, in any order.

        Raises:
            RingFullError: The ring has too few slots for these members.
            ValueError: A number is out of range.
        """
        preset, members = self.preset, tuple(sorted(set(numbers)))
        if len(members) > preset.capacity:
            raise RingFullError(
                f"no slots left for {len(members)} replicas: ring {preset.name!r} holds {preset.capacity}"
            )
        if members and not 1 <= members[0] <= members[-1] <= MAX_NUMBER:
            raise ValueError(
                f"ring numbers must be from 1 to {MAX_NUMBER}, not {members[0]} to {members[-1]}"
            )
        if members == self.numbers:
            return self
        if not members:
            return _empty_ring(preset, self.probing)
        if preset.hash_point is None and members[-1] <= WIDTH:
            lazy = Unshared(members)
            return Ring(preset, self.probing, members, lazy.held, lazy.owners, lazy.write)
        held, owners = preset.place(members, self.probing, self.numbers, (self._held, self._owners))
        return Ring(preset, self.probing, members, held, owners)

    @property
    def slots(self) -> int:
        """The number of slots on the ring (M)."""
        return self.preset.slots

    @property
    def virtual_servers(self) -> int:
        """The number of points that each member has on the ring (K)."""
        return self.preset.virtual_servers

    def owner(self, key: str) -> int:
        """Return the number of the member that owns a key.

        Raises:
            IndexError: The ring has no members.
        """
        slot = self.slot_of(key)

        # `_owners` has 0 for a free slot, unless an earlier search has cached the result there.
        return self._owners[slot] or self._search(slot)

    def slot_of(self, key: str) -> int:
        """Return the index of the ring slot that a key hashes to."""
        preset = self.preset

        # Compiled, the call by name is direct.
        digest = hashing.hash_text(key) if preset.hash_key is _DEFAULT_HASH else preset.hash_key(key)
        return digest % preset.slots

    def walk(self, key: str) -> Iterator[int]:
        """Yield each member's number once, in clockwise order from the key, starting with the key's owner."""
        start = self.slot_of(key)
        self._write(start)
        seen: set[int] = set()
        for begin, end in ((start, self.slots), (0, start)):
            slot = self._held.find(_MARK, begin, end)
            while slot >= 0:
                number = self._owners[slot]
                if number not in seen:
                    seen.add(number)
                    yield number
                    if len(seen) == len(self.numbers):
                        return
                slot = self._held.find(_MARK, slot + 1, end)

    def slot_owner(self, slot: int) -> int:
        """Return the number of the member that owns the keys of a slot.

        Raises:
            IndexError: The ring has no members.
        """
        return self._owners[slot] or self._search(slot)

    def is_held(self, slot: int) -> bool:
        """Return whether a virtual server occupies a slot."""
        self._write(slot)
        return self._held[slot] == HELD

    def _search(self, slot: int) -> int:
        """Return the number of the member at the first occupied slot, clockwise from `slot`. Where possible,
        cache the result in the free slots before it.
        """
        self._write(slot)
        owners = self._owners

        occupied = self._held.find(_MARK, slot)
        if occupied < 0:  # Wrap around to the first occupied slot.
            return owners[self._held.find(_MARK)]

        # Cache the owner in the free slots that lead to it. An `array` caches nothing, because `changed_to`
        # copies it and needs its free slots to be 0.
        if not isinstance(owners, array):
            block = slot - slot % Unshared.BLOCK  # The previous block may not be computed yet.
            first = max(block, self._held.rfind(_MARK, block, slot) + 1)
            owners[first:occupied] = owners[occupied : occupied + 1] * (occupied - first)
        return owners[occupied]

    def slot_share(self) -> dict[int, Fraction]:
        """Return a mapping from each member's number to the exact fraction of the ring's slots whose keys it
        owns.
        """
        *_, count = self.count_slots()
        return {number: Fraction(slots, self.slots) for number, slots in count.items()}

    def count_slots(self) -> Iterator[Mapping[int, int]]:
        """Count the slots whose keys each member owns, one block of slots at a time. After each block, yield
        a mapping from member number to the count so far. The last mapping is the result.
        """
        count = dict.fromkeys(self.numbers, 0)
        self._write(self.slots - 1)
        last = self._held.rfind(_MARK) - self.slots
        for start in range(0, self.slots, Unshared.BLOCK):
            self._write(start)
            end = start + Unshared.BLOCK
            for slot in compress(range(start, end), self._held[start:end]):
                count[self._owners[slot]] += slot - last
                last = slot
            yield count

    @property
    def peak_to_mean(self) -> float:
        """How unevenly keys are spread: the largest member's share of the slots divided by the mean share.
        The value is 1 for a perfectly even ring, and 0 if there are no members.
        """
        return float(max(self.slot_share().values(), default=Fraction(0)) * len(self.numbers))


@functools.lru_cache(maxsize=16)
def preset_of(name: str | OwnRing) -> RingPreset:
    """Return the size and hash functions (`RingPreset`) for a value of `--ring`.

    Raises:
        ValueError: The preset is unknown, or the ring file is invalid.
    """
    if isinstance(name, OwnRing):
        namespace = name.run()
        slots, virtual_servers, hash_key, hash_point = name.arithmetic(namespace)
        return RingPreset(
            name.name,
            slots,
            virtual_servers,
            slots // virtual_servers,
            hash_key,
            hash_point,
            get_probing(namespace),
            name.list_ignored_settings(namespace),
        )
    try:
        return PRESETS[name]
    except KeyError:
        raise ValueError(f"unknown ring {name!r}; choose one of {', '.join(PRESETS)}") from None


@functools.lru_cache(maxsize=16)
def _empty_ring(preset: RingPreset, probing: Probing) -> Ring:
    """Return a ring without members. Its slots are never written, so mapped pages take no memory."""
    return Ring(preset, probing, (), mmap(-1, preset.slots, access=ACCESS_COPY), bytearray())
