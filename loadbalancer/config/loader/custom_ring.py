"""Loads custom hash rings from files, and simulates request distributions for the `ring` command."""

import random
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import Any

from loadbalancer.config.loader.routing_files import parse_name_or_file
from loadbalancer.config.values.text_file import read_text
from loadbalancer.routing.own_ring import OwnRing
from loadbalancer.routing.ring import PRESETS, Ring, RingPreset, preset_of
from loadbalancer.routing.routing_file import RoutingFileError


@dataclass(frozen=True)
class RingDistribution:
    """The result of simulating requests on a hash ring: how many each replica received, and what fraction of
    the slots each owns.
    """

    ring: str
    slots: int
    virtual_servers: int
    replicas: int
    requests: int
    counts: dict[str, int]
    peak_to_mean: float
    slot_share: dict[str, float]

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-serializable dict, in declaration order."""
        return asdict(self)


def generate_request_ids(count: int, seed: int) -> list[str]:
    """Return `count` random six-digit request IDs."""
    rng = random.Random(seed)
    return [str(rng.randint(100_000, 999_999)) for _ in range(count)]


def load_custom_preset(path: Path) -> RingPreset:
    """Load a ring preset from a user's Python file of hash functions.

    Raises:
        ValueError: The file cannot be read or run.
    """
    return preset_of(OwnRing(str(path), read_text(path)))


def parse_ring_option(value: object) -> str | OwnRing:
    """Parse a `--ring` value with `parse_name_or_file`."""
    return parse_name_or_file(value, PRESETS, OwnRing)


def validate_ring(ring: OwnRing, replicas: int, max_replicas: int) -> None:
    """Call a custom ring's hash functions with sample inputs, so that errors surface before real requests
    depend on them.

    Args:
        ring: The custom ring.
        replicas: The initial replica count.
        max_replicas: The largest allowed replica count.

    Raises:
        ValueError: A hash function fails, or the ring has too few slots for the replicas.
    """
    preset = preset_of(ring)
    simulate_distribution(preset, max(replicas, 1), 100, seed=1)
    if preset.hash_point is not None:
        for i, j in product(range(min(max_replicas, preset.capacity)), range(preset.virtual_servers)):
            preset.hash_point(i + 1, j + 1)


def simulate_distribution(
    ring_name: str | RingPreset, replicas: int, requests: int, seed: int
) -> RingDistribution:
    """Hash random six-digit request IDs onto a ring with the replicas Server-1 … Server-N, and count the
    requests of each replica.

    Args:
        ring_name: A ring preset, or its name.
        replicas: The replica count N, at least 1.
        requests: The number of request IDs, at least 1.
        seed: The random seed.

    Raises:
        ValueError: The preset is unknown, or has too few slots for N replicas.
    """
    ring = Ring.build(ring_name, range(1, replicas + 1))
    by_number = dict.fromkeys(ring.numbers, 0)
    for request_id in generate_request_ids(requests, seed):
        try:
            by_number[ring.owner(request_id)] += 1
        except RoutingFileError as error:
            raise ValueError(error.full_message) from None  # These keys are samples, and no secret.
    return RingDistribution(
        ring=ring.preset.name,
        slots=ring.slots,
        virtual_servers=ring.virtual_servers,
        replicas=replicas,
        requests=requests,
        counts={f"Server-{number}": count for number, count in by_number.items()},
        peak_to_mean=max(by_number.values()) * replicas / requests,
        slot_share={f"Server-{number}": float(share) for number, share in ring.slot_share().items()},
    )
