"""The guarantees of the `default` ring in the contract, checked exactly over every slot."""

import random
from collections import Counter
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

from loadbalancer.routing.ring import Ring
from tests.support.ring import write_all

SLOTS = 251 * 6000

Slots = NDArray[np.int64]


def owners(ring: Ring) -> Slots:
    """Return the owner of every slot."""
    write_all(ring)
    held = np.flatnonzero(np.frombuffer(ring._held, np.uint8))
    size = np.dtype(memoryview(ring._owners).format)
    names = np.frombuffer(ring._owners, size)[held].astype(np.int64)
    # After the last held slot, the first one follows.
    return np.repeat(np.append(names, names[0]), np.diff(held, prepend=-1, append=SLOTS - 1))


def peak_to_mean(ring: Ring) -> float:
    """Return the same as `Ring.peak_to_mean`, which takes much longer."""
    return float(np.bincount(owners(ring)).max()) * len(ring.numbers) / SLOTS


def count_moves(before: Ring, after: Ring) -> Counter[tuple[int, int]]:
    """Count the slots that move, by (old owner, new owner)."""
    old, new = owners(before), owners(after)
    moved = old != new
    pairs, counts = np.unique(old[moved] << 32 | new[moved], return_counts=True)
    owner_pairs = zip((pairs >> 32).tolist(), (pairs & 0xFFFFFFFF).tolist(), strict=True)
    return Counter(dict(zip(owner_pairs, counts.tolist(), strict=True)))


def test_owners_helper_matches_ring() -> None:
    """It checks `owners`, which the other tests use because it is fast."""
    for members in ([1], range(1, 8), range(1, 301)):
        ring = Ring.build("default", members)
        everyone = owners(ring)
        assert len(everyone) == SLOTS
        assert all(ring.slot_owner(slot) == everyone[slot] for slot in range(0, SLOTS, 97))
        counts = {
            number: Fraction(int(count), SLOTS) for number, count in enumerate(np.bincount(everyone)) if count
        }
        assert ring.slot_share() == counts
        assert ring.peak_to_mean == pytest.approx(peak_to_mean(ring))


def test_shares_are_even_up_to_100_members() -> None:
    ring = Ring.build("default", [1])
    for n in range(2, 101):
        ring = ring.changed_to(range(1, n + 1))
        slots = np.bincount(owners(ring), minlength=n + 1)
        assert int(slots.max()) * n <= SLOTS * Fraction(103, 100), n
        assert int(slots[n]) <= SLOTS * Fraction(12, 10) / n
    assert ring == Ring.build("default", range(1, 101))


@pytest.mark.parametrize(
    ("n", "peak"), [(251, 1.0), (300, 1.02), (500, 1.04), pytest.param(1000, 1.08, marks=pytest.mark.long)]
)
def test_shares_are_even_beyond_100_members(n: int, peak: float) -> None:
    assert peak_to_mean(Ring.build("default", range(1, n + 1))) <= peak


@pytest.mark.parametrize("n", [2, 17, 252])
def test_added_member_moves_only_its_keys(n: int) -> None:
    before = Ring.build("default", range(1, n))
    after = before.changed_to(range(1, n + 1))
    moved = count_moves(before, after)
    assert {new for _, new in moved} == {n}
    assert Fraction(moved.total(), SLOTS) == after.slot_share()[n] <= Fraction(12, 10) / n


@pytest.mark.parametrize("n", [3, 39, 300])
def test_removed_member_moves_only_its_keys(n: int) -> None:
    whole = Ring.build("default", range(1, n + 1))
    rng = random.Random(n)
    for leaver in rng.sample(range(1, n), min(2, n - 1)):
        without = whole.changed_to(set(whole.numbers) - {leaver})
        moved = count_moves(without, whole)
        assert {new for _, new in moved} == {leaver}
        assert Fraction(moved.total(), SLOTS) == whole.slot_share()[leaver] <= Fraction(12, 10) / n
        # The keys of the leaver are distributed over all other members.
        assert peak_to_mean(without) <= 1.05


@given(st.sets(st.integers(1, 251), min_size=2, max_size=20), st.data())
def test_gaps_in_numbers_keep_guarantees(numbers: set[int], data: st.DataObject) -> None:
    ring = Ring.build("default", numbers)
    assert peak_to_mean(ring) <= 1.05
    leaver = data.draw(st.sampled_from(sorted(numbers)))
    moved = count_moves(ring, ring.changed_to(numbers - {leaver}))
    assert {old for old, _ in moved} == {leaver}


@given(st.sets(st.integers(240, 275), min_size=2, max_size=20), st.data())
def test_members_with_shared_home_slots_move_only_their_keys(numbers: set[int], data: st.DataObject) -> None:
    ring = Ring.build("default", numbers)
    leaver = data.draw(st.sampled_from(sorted(numbers)))
    moved = count_moves(ring, ring.changed_to(numbers - {leaver}))
    assert {old for old, _ in moved} == {leaver}


def test_keys_are_distributed_like_the_slots() -> None:
    ring = Ring.build("default", range(1, 11))
    counts = Counter(ring.owner(f"user-{key}") for key in range(50_000))
    for number, share in ring.slot_share().items():
        mean = float(50_000 * share)
        assert abs(counts[number] - mean) <= 5 * mean**0.5
