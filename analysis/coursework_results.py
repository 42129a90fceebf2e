"""The request counts per server that the coursework published, for 10,000 requests with random 6-digit IDs.

`SOURCE` names their authors, who measured them with their own hash ring, which uses linear probing. Each
server's exact share can be computed from the ring, so every published count must match that share to within
sampling noise.
"""

import functools
from collections import Counter

from loadbalancer.config.loader.custom_ring import parse_ring_option
from loadbalancer.routing.ring import Ring, preset_of

SOURCE = (
    "Utsav Basu, Anamitra Mukhopadhyay, Ritwik Ranjan Mallik and Anand Manojkumar Parikh measured the "
    "*published* counts with their own solution of the course assignment, and published them in January "
    "2024 ([Distributed-Assignment-1](https://github.com/PhoenixKing2501/Distributed-Assignment-1), "
    "`plots/plotdata.txt`)."
)

IDS = range(100_000, 1_000_000)
"""All 6-digit IDs."""

REQUESTS = 10_000

PUBLISHED_COUNTS: dict[str, list[list[int]]] = {
    "classic": [
        [9531, 469],
        [8341, 468, 1191],
        [8000, 447, 1137, 416],
        [7623, 496, 888, 438, 555],
        [7311, 448, 924, 362, 554, 401],
    ],
    "classic-modified": [
        [4566, 5434],
        [2522, 4354, 3124],
        [2164, 3662, 2212, 1962],
        [1461, 2645, 1963, 1705, 2226],
        [1177, 1823, 1259, 1678, 1927, 2136],
    ],
    "classic-sha256": [
        [3315, 6685],
        [2646, 3235, 4119],
        [1293, 3170, 2197, 3340],
        [1222, 2181, 2180, 2675, 1742],
        [1157, 2150, 2009, 2655, 1570, 459],
    ],
}
"""Published request counts by ring name. Each ring has one list per fleet size, from 2 to 6 servers."""


@functools.cache
def _ids_by_slot(name: str) -> Counter[int]:
    preset = preset_of(parse_ring_option(name))
    return Counter(preset.hash_key(str(request)) % preset.slots for request in IDS)


def exact_share(name: str, ring: Ring) -> dict[int, float]:
    """Return the share of all 6-digit IDs that each member of `ring` owns, keyed by member number.

    `name` is the `--ring` value from which the ring was built.
    """
    ids: Counter[int] = Counter()
    for slot, count in _ids_by_slot(name).items():
        ids[ring.slot_owner(slot)] += count
    return {number: ids[number] / len(IDS) for number in ring.numbers}


def list_occupied_slots(ring: Ring) -> list[int]:
    """Return the slots that hold a virtual server, ascending."""
    return [slot for slot in range(ring.slots) if ring.is_held(slot)]


def measure_longest_arc(ring: Ring) -> int:
    """Return the largest number of slots whose keys go to one virtual server."""
    occupied = list_occupied_slots(ring)
    # The first virtual server also gets the slots after the last one.
    previous = [occupied[-1] - ring.slots, *occupied[:-1]]
    return max(end - start for start, end in zip(previous, occupied, strict=True))
