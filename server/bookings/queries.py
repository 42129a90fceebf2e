"""Read queries of the `bookings` service. Each is a single statement, and lists use keyset pagination."""

from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, Executable, func, select

from server.bookings.database import BookingDatabase
from server.bookings.holds import HoldExpirer
from server.bookings.rules import State
from server.bookings.schema import DatabaseNow, TraceAnnotation, bookings, customers, offers, outbox
from server.bookings.serializers import render_booking, render_offer, render_outbox_message
from server.bookings.statements import READ_BOOKING, SELECT_BOOKINGS, SELECT_OFFERS
from server.bookings.tracing import current_trace
from server.rejection import RequestRejectedError


@dataclass(frozen=True)
class VersionedBooking:
    """A booking with the version and expiry time that the cache needs.

    Args:
        view: The booking as clients see it.
        expires_in: Seconds until the booking expires unless it is confirmed, or None if its state is not
            `held`.
    """

    view: dict[str, Any]
    version: int
    expires_in: float | None

    @property
    def etag(self) -> str:
        return f'"{self.version}"'


class BookingQueries:
    """Reads offers, bookings and outbox messages.

    A query that finds an unconfirmed booking past its deadline first marks that booking as expired.
    """

    def __init__(self, database: BookingDatabase, holds: HoldExpirer) -> None:
        self._database = database
        self._holds = holds

    async def get_offer(self, offer_id: str) -> dict[str, Any]:
        """Return an offer as clients see it, or reject the request with 404 if the offer does not exist."""
        query = SELECT_OFFERS.where(offers.c.id == offer_id).add_columns(TraceAnnotation(current_trace()))
        rows = await self._fetch_after_expiry(query)
        if not rows:
            raise RequestRejectedError(404, f"there is no offer '{offer_id}'")
        return render_offer(rows[0])

    async def list_offers(self, after: str, limit: int) -> dict[str, Any]:
        """Return up to `limit` offers with ids greater than `after`, in id order."""
        query = SELECT_OFFERS.where(offers.c.id > after).order_by(offers.c.id).limit(limit)
        rows = await self._fetch_after_expiry(query.add_columns(TraceAnnotation(current_trace())))
        return {"offers": [render_offer(row) for row in rows], "next": _next_page_key(rows, limit)}

    async def get_booking(self, booking_id: str) -> VersionedBooking | None:
        rows = await self._fetch_after_expiry(READ_BOOKING, {"booking": booking_id, "trace": current_trace()})
        if not rows:
            return None
        row = rows[0]
        view = render_booking(row)
        is_held = view["state"] == State.HELD.value
        return VersionedBooking(
            view, row["version"], max(0, row["expires_at"] - row["now"]) / 1000 if is_held else None
        )

    async def list_bookings(self, customer: str | None, after: str, limit: int) -> dict[str, Any]:
        """Return up to `limit` bookings with ids greater than `after`, oldest first.

        Args:
            customer: E-mail address to filter by, or None for all bookings.
        """
        query = SELECT_BOOKINGS.add_columns(TraceAnnotation(current_trace()))
        query = query.where(bookings.c.id > after).order_by(bookings.c.id).limit(limit)
        if customer is not None:
            customer_id = (
                select(customers.c.id).where(customers.c.email == customer.lower()).scalar_subquery()
            )
            query = query.where(bookings.c.customer_id == customer_id)
        rows = await self._fetch_after_expiry(query)
        return {"bookings": [render_booking(row) for row in rows], "next": _next_page_key(rows, limit)}

    async def list_messages(self, state: str, after: str, limit: int) -> dict[str, Any]:
        """Return up to `limit` outbox messages in `state` with ids greater than `after`, in id order."""
        query = select(outbox).where(outbox.c.state == state, outbox.c.id > after)
        rows = await self._fetch_rows(query.order_by(outbox.c.id).limit(limit))
        return {"messages": [render_outbox_message(row) for row in rows], "next": _next_page_key(rows, limit)}

    async def count_messages(self) -> dict[str, int]:
        """Return the number of outbox messages in each state."""
        rows = await self._fetch_rows(
            select(outbox.c.state, func.count().label("count")).group_by(outbox.c.state)
        )
        return {row["state"]: row["count"] for row in rows}

    async def seconds_until_due(self) -> float | None:
        """Return the seconds until the next outbox message is due, or None if none is pending."""
        query = select((func.min(outbox.c.due_at) - DatabaseNow()).label("wait")).where(
            outbox.c.state == "pending"
        )
        wait = (await self._fetch_rows(query))[0]["wait"]
        return None if wait is None else max(0, wait) / 1000

    async def read_versions(self, keys: list[str], timeout: float) -> dict[str, int]:
        """Return the current versions of bookings, using the database monitor's dedicated connection.

        A missing booking has version -1. With no keys, this only checks that the database responds and has
        its tables.
        """

        def read(connection: Connection) -> dict[str, int]:
            if not keys:
                connection.execute(select(bookings.c.id).limit(1))
                return {}
            query = select(bookings.c.id, bookings.c.version).where(bookings.c.id.in_(keys))
            versions = {row.id: row.version for row in connection.execute(query)}
            return {key: versions.get(key, -1) for key in keys}

        return await self._database.probe(read, timeout)

    async def _fetch_after_expiry(self, query: Executable, values: dict[str, Any] | None = None) -> list[Any]:
        """Fetch offer or booking rows. If a hold is past its deadline, expire it and fetch again."""
        rows = await self._fetch_rows(query, values)
        if offer_ids := {row["offer_to_settle"] for row in rows} - {None}:
            await self._holds.expire(sorted(offer_ids))
            rows = await self._fetch_rows(query, values)
        return rows

    async def _fetch_rows(self, query: Executable, values: dict[str, Any] | None = None) -> list[Any]:
        def run(connection: Connection) -> list[Any]:
            return list(connection.execute(query, values).mappings())

        return await self._database.read(run)


def _next_page_key(rows: list[Any], limit: int) -> str | None:
    """Return the `after` value for the next page (the last row's id), or None if this page is not full."""
    return str(rows[-1]["id"]) if len(rows) == limit else None
