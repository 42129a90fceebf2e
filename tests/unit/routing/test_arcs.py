"""Arcs and moved keys agree with looking up the slots one by one."""

import math
from collections import Counter
from collections.abc import Sequence

import pytest

from loadbalancer.routing.arcs import KeyMovement, compare_rings, list_arcs_around, walk_arcs
from loadbalancer.routing.ring import PRESETS, Ring


def compare(preset: str, before: Sequence[int], after: Sequence[int]) -> KeyMovement:
    *_, movement = compare_rings(Ring.build(preset, before), Ring.build(preset, after))
    return movement


@pytest.mark.parametrize("preset", PRESETS)
def test_arcs_add_up_to_the_shares(preset: str) -> None:
    ring = Ring.build(preset, [1, 3])
    lengths: Counter[int] = Counter()
    for arc in walk_arcs(ring, 7):
        lengths[arc.number] += arc.length

    assert lengths == {number: share * ring.slots for number, share in ring.slot_share().items()}


@pytest.mark.parametrize("slot", [0, 4095, 4096, 700_000, 1_505_999])
def test_arcs_around_a_slot_are_adjacent_and_true(slot: int) -> None:
    arcs = list_arcs_around(Ring.build("default", [1, 2]), slot, 3, 4)

    ring = Ring.build("default", [1, 2])
    assert len(arcs) == 8
    assert (arcs[3].slot - slot) % ring.slots < arcs[3].length
    for arc in arcs:
        slots = [(arc.slot - distance) % ring.slots for distance in range(arc.length + 1)]
        assert [each for each in slots if ring.is_held(each)] == [slots[0], slots[-1]]
        assert {ring.slot_owner(each) for each in slots[:-1]} == {arc.number}


def test_no_arc_is_listed_twice() -> None:
    arcs = list_arcs_around(Ring.build("classic", [1]), 0, 5, 5)
    assert len(arcs) == len(set(arcs)) == 9


@pytest.mark.parametrize("preset", ["classic", "classic-modified", "classic-sha256"])
@pytest.mark.parametrize("after", [[1, 2, 3, 4, 5, 6, 7], [2, 3, 4, 5, 6], [9]])
def test_transfers_of_a_small_ring_are_exact(preset: str, after: list[int]) -> None:
    old, new = Ring.build(preset, range(1, 7)), Ring.build(preset, after)
    pairs = Counter((old.slot_owner(slot), new.slot_owner(slot)) for slot in range(512))

    expected = {pair: count / 512 for pair, count in pairs.items() if pair[0] != pair[1]}
    assert compare(preset, old.numbers, after).transfers == expected


@pytest.mark.parametrize(("joining", "tolerance"), [([4], 1e-9), ([4, 300], 1e-9), (range(4, 21), 0.005)])
def test_only_the_shares_of_new_members_move(joining: Sequence[int], tolerance: float) -> None:
    members = [1, 2, 3, *joining]
    shares = Ring.build("default", members).slot_share()
    expected = float(sum(shares[number] for number in joining))

    movement = compare("default", [1, 2, 3], members)
    assert movement.share == pytest.approx(expected, abs=tolerance)
    assert set(movement.transfers) == {(old, new) for old in (1, 2, 3) for new in joining}


@pytest.mark.parametrize("after", [[1, 2, 3, 4, 5], [1, 3, 4], [2, 4], [1, 2, 3, 4, 5, 6], [1, 2, 3, 4]])
def test_modulo_share_matches_counting(after: list[int]) -> None:
    before = [1, 2, 3, 4]
    hashes = range(math.lcm(len(before), len(after)))
    moved = sum(before[each % len(before)] != after[each % len(after)] for each in hashes)

    assert compare("classic", before, after).modulo_share == pytest.approx(moved / len(hashes))


def test_no_key_moves_from_an_empty_ring() -> None:
    assert compare("default", [], [1]).share == 0
