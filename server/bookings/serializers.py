"""Renders database rows as JSON values for clients."""

import json
import secrets
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from sqlalchemy import RowMapping

from server.bookings.request_models import BookingRequest, TravelDetails
from server.bookings.rules import State

DETAIL_FIELDS = tuple(TravelDetails.model_fields)


def generate_id() -> str:
    """Generate a UUIDv7 (RFC 9562, section 5.7), which sorts by creation time."""
    number = (int(time.time() * 1000) << 80) | secrets.randbits(80)
    number = (number & ~(0xF << 76)) | (7 << 76)
    number = (number & ~(3 << 62)) | (2 << 62)
    digits = f"{number:032x}"
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def cents_to_amount(cents: int) -> float | int:
    """Convert cents to currency units: 12900 becomes the integer 129, and 12950 becomes 129.5."""
    return cents // 100 if cents % 100 == 0 else cents / 100


def format_timestamp(milliseconds: int) -> str:
    """Format Unix milliseconds as an RFC 3339 timestamp."""
    return datetime.fromtimestamp(milliseconds / 1000, UTC).isoformat(timespec="milliseconds")


def render_offer(row: RowMapping) -> dict[str, Any]:
    return {
        "id": row["id"],
        "title": row["title"],
        "capacity": row["capacity"],
        "price": cents_to_amount(row["price"]),
        "left": row["left"],
    }


def render_booking(row: RowMapping | dict[str, Any]) -> dict[str, Any]:
    state = State(row["state"])
    details = json.loads(row["details"])
    return {
        "id": row["id"],
        "offer": row["offer_id"],
        "seats": row["seats"],
        "state": state.value,
        "price": cents_to_amount(row["price"]),
        "customer": {"name": row["name"], "email": row["email"], "phone": row["phone"]},
        "booked_at": format_timestamp(row["booked_at"]),
        "expires_at": format_timestamp(row["expires_at"]) if state is State.HELD else None,
        "payment_status": row["payment_status"],
        **{name: details.get(name) for name in DETAIL_FIELDS},
        "version": row["version"],
    }


def to_booking_columns(booking: BookingRequest) -> dict[str, Any]:
    """Return the column values of a new booking that come from its request."""
    return {
        **booking.customer.model_dump(),
        "offer_id": booking.offer,
        "seats": booking.seats,
        "payment_status": booking.payment_status,
        "details": json.dumps({k: v for k, v in booking.details.items() if v is not None}),
    }


def render_new_booking(columns: dict[str, Any], generated: Mapping[Any, Any]) -> dict[str, Any]:
    """Return a new booking as clients see it, from its request's values and its generated columns."""
    return render_booking({**columns, **generated, "state": State.HELD.value, "version": 1})


def render_outbox_message(row: RowMapping) -> dict[str, Any]:
    """Convert an outbox row to the JSON object that clients see, which omits the message body."""
    return {
        "id": row["id"],
        "booking": row["booking_id"],
        "state": row["state"],
        "tries": row["tries"],
        "made_at": format_timestamp(row["made_at"]),
        "due_at": format_timestamp(row["due_at"]) if row["state"] == "pending" else None,
        "reason": row["reason"],
    }
