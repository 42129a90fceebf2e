"""The `bookings` scenario: runs concurrent clients under faults and checks the guarantees on their history.

It uses the database in `DATABASE_URL`, or else SQLite in a temporary directory. Offer names are unique to
each run, so the database does not have to be empty.
"""

import asyncio
import os
import random
import tempfile
import time
import uuid
from collections import Counter
from contextlib import AsyncExitStack
from typing import Any

import aiohttp

from analysis.experiment_system import ExperimentError, ExperimentSystem, run_system
from analysis.scenarios import ScenarioOptions
from analysis.scenarios.bookings_clients import BookingHistory, BookingScenarioClient
from analysis.scenarios.sessions import ScenarioSession
from analysis.scenarios.webhook_receiver import ConfirmationReceiver
from analysis.scenarios.workload import OTHER_VERSIONS, UNFINISHED_DEPLOYMENTS, run_workload
from analysis.simulation.checkers.history import Operation, split_by_key
from analysis.simulation.checkers.linearizability import TooManyConfigurationsError, check
from analysis.simulation.checkers.models import Seats

OFFERS = 8
CAPACITY = 24

MAX_STALENESS_SECONDS = 1.0

CONFIRMATION_TIMEOUT_SECONDS = 60.0
"""How long to wait for the webhook receiver to get the confirmations of all confirmed bookings."""


async def run(options: ScenarioOptions) -> dict[str, Any]:
    """Run the `bookings` clients under faults, and return the statistics and the violation counts.

    Raises:
        ExperimentError: The load balancer did not start, or the offers could not be created.
    """
    async with AsyncExitStack() as stack:
        if options.url is not None:
            session = await stack.enter_async_context(
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None))
            )
            return await _run_workload(options, options.url.rstrip("/"), session, None, None)
        rng = random.Random(options.seed)
        receiver = await stack.enter_async_context(ConfirmationReceiver(rng))
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        environment = {
            "SERVICE": "bookings",
            "DATABASE_URL": os.environ.get("DATABASE_URL") or f"sqlite:///{folder}/bookings.sqlite3",
            "CONFIRMATIONS_URL": receiver.url,
            "CONFIRMATION_DELAY": "0.2",
            "CONFIRMATION_TIMEOUT": "1.0",
            "CONFIRMATION_TRIES": "12",
            "REQUEST_LOG": "off",
        }
        serve_options = ("--hash-on", "path", "--retry-on", "idempotency-key", *options.options)
        system = await stack.enter_async_context(
            run_system("process", options.replicas, serve_options, environment)
        )
        return await _run_workload(options, system.url(""), system.session, system, receiver)


async def _run_workload(
    options: ScenarioOptions,
    base: str,
    session: aiohttp.ClientSession,
    system: ExperimentSystem | None,
    receiver: ConfirmationReceiver | None,
) -> dict[str, Any]:
    run_id = uuid.uuid4().hex[:8]
    offers = [f"{run_id}-{number}" for number in range(OFFERS)]
    for offer in offers:
        body = {"title": f"Flight {offer}", "capacity": CAPACITY, "price": 99.5}
        async with session.put(f"{base}/offers/{offer}", json=body) as response:
            if response.status != 201:
                raise ExperimentError(
                    f"cannot create an offer at {base}: {response.status} {await response.text()}"
                )
    history = BookingHistory()
    sessions = [ScenarioSession(base, session, history) for _ in range(options.clients)]
    rngs = [random.Random(options.seed * 1000 + number) for number in range(options.clients)]

    async def clients(until: float) -> None:
        runs = (
            BookingScenarioClient(number, session, offers, options.pause, history, rng).run(until)
            for number, (session, rng) in enumerate(zip(sessions, rngs, strict=True))
        )
        await asyncio.gather(*runs)

    stats = await run_workload(options, history, clients, system)
    final = await _read_final_state(sessions[0], offers, history, options.clients)
    sent = await _count_confirmations(history, receiver)
    lookups = history.cache["hit"] + history.cache["miss"]
    fleet = {name: stats.pop(name) for name in (UNFINISHED_DEPLOYMENTS, OTHER_VERSIONS)}
    return {
        "service": "bookings",
        "database": (os.environ.get("DATABASE_URL") or "sqlite").partition(":")[0],
        **stats,
        "cache hit ratio": round(history.cache["hit"] / lookups, 3) if lookups else None,
        "greetings": len(history.greetings),
        "promises": {**_check_guarantees(history, final, offers), **sent, **fleet},
    }


async def _read_final_state(
    session: ScenarioSession, offers: list[str], history: BookingHistory, clients: int
) -> dict[str, Any]:
    """Read all bookings and offers after the clients have finished.

    The result has four keys: `missing` (acknowledged bookings that cannot be read), `active` (booked seats by
    offer), `marks` (booking counts by idempotency key) and `left` (free seats by offer).
    """
    booked = [booking for ids in history.keys.values() for booking in ids]
    missing = [
        booking for booking in booked if (await session.request("GET", f"/bookings/{booking}")).status != 200
    ]
    active, marks = Counter[str](), Counter[str]()
    for number in range(clients):
        after: str | None = ""
        while after is not None:
            email = f"client-{number}@{offers[0]}.example"
            page = (
                await session.request("GET", f"/bookings?customer={email}&limit=200&after={after}")
            ).message
            for booking in page["bookings"]:
                marks[booking["special_requests"]] += 1
                if booking["state"] in ("held", "confirmed"):
                    active[booking["offer"]] += booking["seats"]
            after = page["next"]
    left = {offer: (await session.request("GET", f"/offers/{offer}")).message["left"] for offer in offers}
    return {"missing": missing, "active": active, "marks": marks, "left": left}


async def _count_confirmations(
    history: BookingHistory, receiver: ConfirmationReceiver | None
) -> dict[str, int]:
    """Wait for the webhook of each confirmed booking, and count the missing and duplicate webhooks."""
    if receiver is None:
        return {}
    deadline = time.monotonic() + CONFIRMATION_TIMEOUT_SECONDS
    while (missing := history.confirmed - set(receiver.taken)) and time.monotonic() < deadline:
        await receiver.wait_for_message(deadline - time.monotonic())
    return {
        "confirmations": len(history.confirmed),
        "confirmations that never arrived": len(missing),
        "bookings with two different confirmations": sum(count > 1 for count in receiver.taken.values()),
        "arrivals that were repetitions": receiver.arrivals.total() - len(receiver.arrivals),
    }


def is_linearizable(operations: list[Operation]) -> bool | None:
    """Return whether the operations on an offer's seats are linearizable, or None if the search gives up."""
    try:
        return bool(check(operations, Seats(CAPACITY)))
    except TooManyConfigurationsError:
        return None


def _check_guarantees(history: BookingHistory, final: dict[str, Any], offers: list[str]) -> dict[str, Any]:
    stale = history.staleness()
    verdicts = Counter(is_linearizable(operations) for operations in split_by_key(history.seats))
    lost = [booking for booking, version, _ in history.reads if version == 0]
    return {
        "offers with more seats booked than there are": sum(
            final["active"][offer] > CAPACITY or final["left"][offer] != CAPACITY - final["active"][offer]
            for offer in offers
        ),
        "acknowledged bookings": sum(len(ids) for ids in history.keys.values()),
        "acknowledged bookings that cannot be read": len(final["missing"]) + len(lost),
        "keys with two bookings": sum(len(ids) > 1 for ids in history.keys.values())
        + sum(count > 1 for count in final["marks"].values()),
        "keys with another body": history.other_body.total(),
        "of these not answered 422": history.other_body.total() - history.other_body[422],
        "offers": len(offers),
        "operations on seats": len(history.seats),
        "offers with a history that is not linearizable": verdicts[False],
        "offers with an undecided history": verdicts[None],
        "reads": len(history.reads),
        "reads staler than a second": sum(age > MAX_STALENESS_SECONDS for age in stale),
        "stalest read in seconds": round(max(stale, default=0.0), 3),
    }


VIOLATION_KEYS = (
    "offers with more seats booked than there are",
    "acknowledged bookings that cannot be read",
    "keys with two bookings",
    "of these not answered 422",
    "offers with a history that is not linearizable",
    "offers with an undecided history",
    "reads staler than a second",
    "confirmations that never arrived",
    UNFINISHED_DEPLOYMENTS,
    OTHER_VERSIONS,
)
"""The result keys that count violations. Each must be 0."""


def guarantees_hold(result: dict[str, Any]) -> bool:
    return not any(result["promises"].get(name) for name in VIOLATION_KEYS)
