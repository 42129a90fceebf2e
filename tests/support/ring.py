"""Makes a ring fill the blocks of slots that it otherwise fills on first use."""

from loadbalancer.routing.placement import Unshared
from loadbalancer.routing.ring import Ring


def write_all(ring: Ring) -> None:
    for slot in range(0, ring.slots, Unshared.BLOCK):
        ring.is_held(slot)
