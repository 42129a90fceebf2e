"""The endpoint `/lb/ring`, which reports each replica's share of the hash ring and the position of a hash
key.

The endpoint looks a key up exactly as the proxy would, but forwards no request. Computing the shares of a
large ring takes about 0.1 s, so they are computed in small steps and cached for each ring.
"""

import asyncio
from itertools import islice
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field
from quart import Quart, Response
from quart_schema import document_querystring, document_response

from loadbalancer.admin.common.query_parsing import QueryInt, parse_query
from loadbalancer.admin.common.response_schemas import (
    FailureResponse,
    RingPosition,
    RingResponse,
    RingShare,
    RingState,
)
from loadbalancer.admin.common.responses import success_response
from loadbalancer.admin.common.service_context import current_service
from loadbalancer.config.service_options import ServiceOptions
from loadbalancer.routing.keys import ClientKey
from loadbalancer.routing.ring import Ring, RingPreset
from loadbalancer.routing.snapshot import Snapshot
from loadbalancer.util.tasks import collect_gradually

MAX_CELLS = 2000
"""Maximum number of hash ring slots that `/lb/ring` samples for its `cells` field."""

MAX_KEY_LENGTH = 4096
"""Maximum length of the `key` parameter of `/lb/ring`, in characters."""

MAX_LISTED_OWNERS = 10
"""Maximum number of replicas that `/lb/ring` lists as the owner and the fallbacks of a hash key."""


class RingQuery(BaseModel):
    """Query parameters of `/lb/ring`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    key: str | None = Field(None, max_length=MAX_KEY_LENGTH, description="key to locate on the ring")
    cells: Annotated[QueryInt, Field(ge=0, le=MAX_CELLS)] = Field(
        0, description="number of evenly spaced slots whose owners are returned"
    )


_CELLS_MESSAGE = f"cells must be a number from 0 to {MAX_CELLS}, not {{value}}"
_ERROR_MESSAGES = {
    "extra_forbidden": "unknown parameter '{field}'; expected key or cells",
    "string_too_long": f"key has more than {MAX_KEY_LENGTH} characters",
    **dict.fromkeys(("int_parsing", "less_than_equal"), _CELLS_MESSAGE),
}


def add_ring_routes(app: Quart) -> None:
    shares = _ShareCache()

    @app.get("/lb/ring")
    @document_querystring(RingQuery)
    @document_response(RingResponse)
    @document_response(FailureResponse, 400)
    async def ring() -> Response:
        """Get each replica's share of the ring, and the position of a key.

        Only the consistent-hash policy uses a ring. Other policies report no shares or positions.
        """
        query = parse_query(RingQuery, _ERROR_MESSAGES)
        snapshot, settings = current_service().fleet.snapshot, current_service().service.settings
        slot_shares = await shares.get_shares(snapshot.ring) if snapshot.ring else {}
        return success_response(_describe_ring(snapshot, settings, slot_shares, query))


class _ShareCache:
    """Caches, for recently queried hash rings, the fraction of the slots that each replica owns."""

    MAX_ENTRIES = 32

    def __init__(self) -> None:
        self._entries: dict[tuple[RingPreset, tuple[int, ...]], dict[int, float]] = {}
        self._lock = asyncio.Lock()

    async def get_shares(self, ring: Ring) -> dict[int, float]:
        """Return a mapping from replica number to the fraction of the ring's slots that the replica owns."""
        key = ring.preset, ring.numbers
        async with self._lock:
            if key not in self._entries:
                *_, count = await collect_gradually(ring.count_slots())
                self._entries[key] = {number: slots / ring.slots for number, slots in count.items()}
                if len(self._entries) > self.MAX_ENTRIES:
                    del self._entries[next(iter(self._entries))]
            return self._entries[key]


def _describe_ring(
    snapshot: Snapshot, settings: ServiceOptions, shares: dict[int, float], query: RingQuery
) -> RingState:
    ring = snapshot.ring
    names = {upstream.number: upstream.hostname for upstream in snapshot.upstreams}
    cells: list[int] = []
    if ring is not None and ring.numbers:
        count = min(query.cells, ring.slots)
        cells = [ring.slot_owner(cell * ring.slots // count) for cell in range(count)]
    return RingState(
        policy=settings.policy,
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
        key=None if query.key is None or ring is None else _locate_key(snapshot, ring, names, query.key),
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
    )
