"""Logs the outcome of `/add` and `/rm`, with the share of the keys that have moved on the ring."""

from collections.abc import Sequence

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.routing.arcs import compare_rings
from loadbalancer.routing.ring import Ring
from loadbalancer.util.tasks import collect_gradually

log = structlog.get_logger(__name__)


async def log_added(replicas: Sequence[Replica], ring: Ring | None, seconds: float) -> None:
    """Log that replicas have joined. `ring` is the one that has them, or None if the policy uses none."""
    fields = await _describe_change(replicas, ring, seconds)
    log.info("replicas added", code=LogCode.REPLICAS_ADDED, **fields)


async def log_removed(replicas: Sequence[Replica], ring: Ring | None, seconds: float) -> None:
    """Like `log_added`, for replicas that have left. `ring` is the one that still had them."""
    fields = await _describe_change(replicas, ring, seconds)
    log.info("replicas removed", code=LogCode.REPLICAS_REMOVED, **fields)


async def _describe_change(
    replicas: Sequence[Replica], ring: Ring | None, seconds: float
) -> dict[str, object]:
    fields: dict[str, object] = {
        "hostnames": [replica.hostname for replica in replicas],
        "seconds": round(seconds, 3),
    }
    if ring is None:
        return fields

    # The ring is compared with itself without these replicas. The rings from before and after the request
    # would also differ by every crash and every other request in between.
    others = set(ring.numbers) - {replica.number for replica in replicas}
    if not others:
        return fields  # The keys have no owner to move from or to.

    *_, movement = await collect_gradually(compare_rings(ring.changed_to(others), ring))
    fields["keys_moved"] = round(movement.share, 4)
    return fields
