"""The endpoint `/lb/ring`, which reports each replica's share of the hash ring, the position of a hash key,
and the keys that the latest changes moved.

The endpoint looks a key up exactly as the proxy would, but forwards no request. Computing the shares of a
large ring takes about 0.1 s, so they are computed in small steps and cached for each ring. So are the
moved keys.
"""

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from itertools import islice
from typing import Annotated, Generic, TypeVar

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response
from quart_schema import document_querystring, document_response

from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.response_schemas import (
    RingChange,
    RingPosition,
    RingResponse,
    RingShare,
    RingState,
    RingTransfer,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import current_options, current_pool
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.fleet.ring_history import MembershipChange
from loadbalancer.routing.arcs import compare_rings, list_arcs_around, walk_arcs
from loadbalancer.routing.keys import ClientKey
from loadbalancer.routing.policy_table import describe_policy
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.snapshot import Snapshot
from loadbalancer.routing.weighted_ring import get_weights
from loadbalancer.util.tasks import collect_gradually

MAX_CELLS = 2000
"""Maximum number of hash ring slots that `/lb/ring` samples for its `cells` field."""

MAX_KEY_LENGTH = 4096
"""Maximum length of the `key` parameter of `/lb/ring`, in characters."""

MAX_LISTED_OWNERS = 10
"""Maximum number of replicas that `/lb/ring` lists as the owner and the fallbacks of a hash key."""

MAX_LISTED_ARCS = 512
"""A ring with more virtual servers than this is too large for `/lb/ring` to list all its arcs."""

ARCS_BEFORE_KEY, ARCS_AFTER_KEY = 3, 10
"""The numbers of arcs that `/lb/ring` lists on both sides of a key's own arc. A replica has nine virtual
servers on the classic rings, so the arcs after the key include one of another replica.
"""

MAX_LISTED_TRANSFERS = 12
"""Maximum number of pairs of replicas that `/lb/ring` lists for one change."""

T = TypeVar("T")


class RingQuery(BaseModel):
    """Query parameters of `/lb/ring`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    key: str | None = Field(None, max_length=MAX_KEY_LENGTH, description="key to locate on the ring")
    cells: Annotated[QueryInt, Field(ge=0, le=MAX_CELLS)] = Field(
        0, description="number of evenly spaced slots whose owners are returned"
    )
    details: bool = Field(False, description="also return the arcs, and the keys that recent changes moved")


_CELLS_MESSAGE = f"cells must be a number from 0 to {MAX_CELLS}, not {{value}}"
_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected key, cells or details",
    "bool_parsing": "details must be true or false, not {value}",
    "string_too_long": f"key has more than {MAX_KEY_LENGTH} characters",
    **dict.fromkeys(("int_parsing", "less_than_equal"), _CELLS_MESSAGE),
}


def add_ring_endpoints(app: Quart) -> None:
    shares: _Cache[dict[int, float]] = _Cache()
    changes: _Cache[RingChange] = _Cache()

    @app.get("/lb/ring")
    @document_querystring(RingQuery)
    @document_response(RingResponse)
    async def ring() -> Response:
        """Get each replica's share of the ring, and the position of a key.

        Only the consistent-hash policy uses a ring. Other policies report no shares or positions.
        """
        query = parse_query(RingQuery, _ERROR_MESSAGES)
        snapshot, settings = current_pool().snapshot, current_options()
        ring = snapshot.ring
        if ring is None:
            return success_response(_describe_ring(snapshot, settings, {}, query))

        # The history is copied before the first wait, so that it belongs to this snapshot.
        history = list(current_pool().ring_history.changes)
        ring_key = (ring.preset, ring.numbers, tuple(get_weights(ring).values()))
        slot_shares = await shares.get(ring_key, partial(_count_shares, ring))
        state = _describe_ring(snapshot, settings, slot_shares, query)

        if query.details:
            _add_arcs(state, ring)
            for change in history:
                key = (ring.preset, change.at, tuple(change.before), tuple(change.after))
                state.changes.append(await changes.get(key, partial(_describe_change, ring, change)))
        return success_response(state)


class _Cache(Generic[T]):
    """Keeps the latest results of a slow computation. Concurrent requests for one result compute it once."""

    MAX_ENTRIES = 32

    def __init__(self) -> None:
        self._entries: dict[Hashable, T] = {}
        self._lock = asyncio.Lock()

    async def get(self, key: Hashable, compute: Callable[[], Awaitable[T]]) -> T:
        async with self._lock:
            if key not in self._entries:
                self._entries[key] = await compute()
                if len(self._entries) > self.MAX_ENTRIES:
                    del self._entries[next(iter(self._entries))]
            return self._entries[key]


async def _count_shares(ring: Ring) -> dict[int, float]:
    """Return a mapping from replica number to the fraction of the ring's slots that the replica owns."""
    *_, count = await collect_gradually(ring.count_slots())
    return {number: slots / ring.slots for number, slots in count.items()}


async def _describe_change(ring: Ring, change: MembershipChange) -> RingChange:
    """Compute the keys that a change moved. `ring` is the current ring, from which the others are derived."""
    old_ring, new_ring = change.rebuild_rings(ring)
    *_, movement = await collect_gradually(compare_rings(old_ring, new_ring))

    largest = heapq.nlargest(MAX_LISTED_TRANSFERS, movement.transfers.items(), key=lambda item: item[1])
    return RingChange(
        at=change.at,
        joined=change.joined,
        left=change.left,
        share=movement.share,
        modulo_share=movement.modulo_share,
        transfers=[RingTransfer(source, target, share) for (source, target), share in largest],
        transfer_count=len(movement.transfers),
    )


def _add_arcs(state: RingState, ring: Ring) -> None:
    if len(ring.numbers) * ring.virtual_servers <= MAX_LISTED_ARCS:
        state.arcs = list(walk_arcs(ring, 0))

    if state.key is not None:
        state.key.arcs = list_arcs_around(ring, state.key.slot, ARCS_BEFORE_KEY, ARCS_AFTER_KEY)


def _describe_ring(
    snapshot: Snapshot, settings: ServiceOptions, shares: dict[int, float], query: RingQuery
) -> RingState:
    ring = snapshot.ring
    names = {upstream.number: upstream.hostname for upstream in snapshot.candidates}

    cells: list[int] = []
    if ring is not None and ring.numbers:
        count = min(query.cells, ring.slots)
        cells = [ring.slot_owner(cell * ring.slots // count) for cell in range(count)]

    position = None
    if query.key is not None and ring is not None:
        # Only a query parameter can bring spaces around a key. HTTP drops those around a header's value.
        text = query.key if settings.hash_on.startswith("query:") else query.key.strip(" \t")
        position = _locate_key(snapshot, ring, names, text)

    return RingState(
        policy=describe_policy(settings.policy).name,
        hash_on=settings.hash_on,
        load_factor=settings.load_factor,
        ring=ring.preset.name if ring else None,
        slots=ring.slots if ring else None,
        virtual_servers=ring.virtual_servers if ring else None,
        replicas=[
            RingShare(hostname, number, shares.get(number) if ring else None)
            for number, hostname in names.items()
        ],
        peak_to_mean=max(shares.values()) * len(shares) if shares else None,
        cells=cells,
        key=position,
    )


def _locate_key(snapshot: Snapshot, ring: Ring, names: dict[int, str], text: str) -> RingPosition:
    # The proxy decodes request bytes as Latin-1 to form a key, so do the same here.
    key = text.encode(errors="surrogatepass").decode("latin-1")
    picked = snapshot.policy.pick(ClientKey(key)) if ring.numbers else None
    return RingPosition(
        key=text,
        slot=ring.slot_of(key),
        order=[names[number] for number in islice(ring.walk(key), MAX_LISTED_OWNERS)],
        goes_to=picked.hostname if picked else None,
        hash=str(ring.preset.hash_key(key)),
    )
