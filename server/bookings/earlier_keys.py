"""Reads the idempotency keys that earlier releases have stored on PostgreSQL without their response.

The migration at startup cannot complete such a key. The booking may have changed since, so its first state is
known only from the request, which the client sends again.
"""

from typing import Any

from sqlalchemy import Connection, select

from server.bookings.request_models import BookingRequest
from server.bookings.schema import bookings
from server.bookings.serializers import render_new_booking, to_booking_columns


def rebuild_booking(connection: Connection, location: str, requested: BookingRequest) -> dict[str, Any]:
    """Return the booking at the path `location` as the first response to `requested` showed it."""
    columns = bookings.c
    statement = select(columns.id, columns.price, columns.booked_at, columns.expires_at)
    generated = connection.execute(statement.where(columns.id == location.rpartition("/")[2]))
    return render_new_booking(to_booking_columns(requested), generated.mappings().one())
