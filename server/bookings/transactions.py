"""Write transactions for offers and bookings.

To avoid deadlocks, all transactions take locks in the same order: customers by e-mail address, offers by id,
bookings, then the idempotency key. The offer lock is contended, so few statements run after it is taken.

A booking is inserted before its key. If the key already exists, the transaction rolls back and the original
response is returned.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy import Connection, insert, text, update
from sqlalchemy.dialects import postgresql, sqlite

from server.bookings.database import BookingDatabase
from server.bookings.earlier_keys import rebuild_booking
from server.bookings.errors import DatabaseUnavailableError
from server.bookings.holds import lock_offer, release_expired, store_inventory
from server.bookings.request_models import BookingRequest, OfferRequest, PaymentRequest, hash_request
from server.bookings.retry_schedule import DeliveryState
from server.bookings.rules import BookingTransition, Inventory, State, cancel, confirm, state_at
from server.bookings.schema import DatabaseNow, TraceAnnotation, bookings, offers, outbox
from server.bookings.serializers import (
    generate_id,
    render_booking,
    render_new_booking,
    render_offer,
    to_booking_columns,
)
from server.bookings.statements import (
    INSERT_BOOKING,
    LOCK_BOOKING,
    SELECT_BOOKING_OFFER,
    SELECT_NOW,
    SELECT_OFFERS,
    SELECT_STORED_RESPONSE,
    TAKE_SEATS,
    make_statements,
)
from server.bookings.tracing import current_trace
from server.rejection import RequestRejectedError

NOTIFY_CHANNEL = "booking_changed"
"""PostgreSQL notifies the nodes of each changed booking on this channel."""


@dataclass(frozen=True)
class StoredResponse:
    """A response that is stored with its idempotency key and replayed on a retry.

    Args:
        body: Serialized JSON.
        location: Path of the booking, or "" if there is none.
        is_replayed: Whether the response was stored by an earlier request.
    """

    status: int
    body: str
    location: str = ""
    is_replayed: bool = False


class BookingTransactions:
    """Writes offers and bookings. A new booking expires unless confirmed within `hold_seconds`."""

    def __init__(self, database: BookingDatabase, hold_seconds: float) -> None:
        self._database = database
        self._hold_ms = int(hold_seconds * 1000)
        self._insert = postgresql.insert if database.is_postgresql else sqlite.insert
        self._statements = make_statements(database.is_postgresql)

    # Offers

    async def put_offer(self, offer_id: str, offer: OfferRequest) -> tuple[bool, dict[str, Any]]:
        """Create or update an offer. Return whether the offer is new, and the offer as clients see it.

        Raises:
            RequestRejectedError: The new capacity is less than the number of taken seats.
        """

        def work(connection: Connection) -> tuple[bool, dict[str, Any]]:
            values = {"title": offer.title, "capacity": offer.capacity, "price": offer.cents}
            inserted = connection.execute(
                self._insert(offers)
                .values(id=offer_id, **values)
                .on_conflict_do_nothing()
                .returning(offers.c.id, TraceAnnotation(current_trace()))
            )
            is_new = inserted.first() is not None
            if not is_new:
                inventory, _ = lock_offer(connection, offer_id)
                inventory = release_expired(connection, offer_id, inventory)
                if inventory.taken > offer.capacity:
                    raise RequestRejectedError(409, f"{inventory.taken} seats of '{offer_id}' are taken")
                connection.execute(update(offers).where(offers.c.id == offer_id).values(**values))
            row = connection.execute(SELECT_OFFERS.where(offers.c.id == offer_id)).mappings().one()
            return is_new, render_offer(row)

        return await self._database.write(work)

    # Bookings

    async def book(self, key: str, requested: Sequence[BookingRequest], *, is_batch: bool) -> StoredResponse:
        """Create the requested bookings atomically. A retry with the same idempotency key gets the same
        response.

        Args:
            is_batch: Whether the request and response bodies contain a list.

        Raises:
            RequestRejectedError: The key was used for a different request.
        """
        request_digest = hash_request(tuple(requested), is_batch=is_batch)

        def work(connection: Connection) -> StoredResponse:
            response = self._book(connection, requested, is_batch)
            key_params = {"the_key": key, "digest": request_digest, "trace": current_trace()}
            response_params = {
                "status": response.status,
                "answer": response.body,
                "location": response.location,
            }
            if (
                connection.execute(self._statements.store_key, {**key_params, **response_params}).first()
                is not None
            ):
                return response
            _restart_transaction(connection)
            return _load_stored_response(connection, key, request_digest, requested[0])

        return await self._database.write(work)

    def _book(
        self, connection: Connection, requested: Sequence[BookingRequest], is_batch: bool
    ) -> StoredResponse:
        customers = {booking.customer.email: booking.customer for booking in requested}
        customer_ids = {
            email: self._upsert_customer(connection, customers[email].model_dump())
            for email in sorted(customers)
        }
        seats: dict[str, int] = {}
        for booking in requested:
            seats[booking.offer] = seats.get(booking.offer, 0) + booking.seats
        prices = {}
        for offer_id in sorted(seats):
            try:
                prices[offer_id] = self._take_seats(connection, offer_id, seats[offer_id])
            except RequestRejectedError as error:
                if prices:
                    _restart_transaction(connection)
                return _rejection_response(error)
        views = [
            self._insert_booking(
                connection, booking, customer_ids[booking.customer.email], prices[booking.offer]
            )
            for booking in requested
        ]
        return (
            _created_response({"bookings": views})
            if is_batch
            else _created_response(views[0], f"/bookings/{views[0]['id']}")
        )

    def _take_seats(self, connection: Connection, offer_id: str, seats: int) -> int:
        """Reserve seats, locking the offer for the rest of the transaction. Return the price per seat.

        Raises:
            RequestRejectedError: The offer does not exist or is sold out.
        """
        price = connection.execute(TAKE_SEATS, {"offer": offer_id, "seats": seats}).scalar()
        if price is None:
            inventory, price = lock_offer(connection, offer_id)
            if not inventory.fits(seats):
                inventory = release_expired(connection, offer_id, inventory)
            if not inventory.fits(seats):
                raise RequestRejectedError(409, f"'{offer_id}' is sold out: {inventory.left} left")
            store_inventory(connection, offer_id, inventory.take(seats))
        return int(price)

    def _upsert_customer(self, connection: Connection, values: dict[str, Any]) -> str:
        params = {"customer": generate_id(), **values, "trace": current_trace()}
        return str(connection.execute(self._statements.upsert_customer, params).scalar_one())

    def _insert_booking(
        self, connection: Connection, booking: BookingRequest, customer_id: str, price: int
    ) -> dict[str, Any]:
        values = {
            **to_booking_columns(booking),
            "id": generate_id(),
            "customer_id": customer_id,
            "price": price * booking.seats,
            "hold": self._hold_ms,
        }
        times = connection.execute(INSERT_BOOKING, values).mappings().one()
        return render_new_booking(values, times)

    async def confirm(self, booking_id: str) -> dict[str, Any]:
        """Confirm a held booking, and add a confirmation message to the outbox. Return the booking.

        Raises:
            RequestRejectedError: The booking does not exist, or is cancelled or expired.
        """

        def work(connection: Connection) -> dict[str, Any]:
            _, row = self._lock_booking(connection, booking_id)
            step = confirm(State(row["state"]), row["expires_at"], row["now"])
            view = self._apply_step(connection, row, step)
            if step.changed:
                message = {"id": generate_id(), "booking_id": booking_id, "trace": current_trace()}
                body = json.dumps({"id": message["id"], "kind": "confirmation", "booking": view})
                pending_state = {
                    "state": DeliveryState.PENDING.value,
                    "tries": 0,
                    "made_at": DatabaseNow(),
                    "due_at": DatabaseNow(),
                }
                connection.execute(insert(outbox).values(**message, body=body, **pending_state))
            return view

        return await self._database.write(work)

    async def cancel(self, booking_id: str) -> dict[str, Any]:
        """Cancel a booking, and release its seats. Return the booking.

        Raises:
            RequestRejectedError: The booking does not exist.
        """

        def work(connection: Connection) -> dict[str, Any]:
            inventory, row = self._lock_booking(connection, booking_id)
            step = cancel(State(row["state"]), row["expires_at"], row["now"], row["seats"])
            view = self._apply_step(connection, row, step)
            if step.released:
                store_inventory(connection, row["offer_id"], inventory.release(step.released))
            return view

        return await self._database.write(work)

    async def update_payment(self, booking_id: str, payment: PaymentRequest) -> dict[str, Any]:
        """Change the payment details of a booking. Return the booking.

        Raises:
            RequestRejectedError: The booking does not exist.
        """

        def work(connection: Connection) -> dict[str, Any]:
            row = self._lock_booking_row(connection, booking_id)
            # The client sees a hold as expired when its time is over, also before that is stored.
            row["state"] = state_at(State(row["state"]), row["expires_at"], row["now"])
            details = json.loads(row["details"])
            if payment.payment_method is not None:
                details["payment_method"] = payment.payment_method
            values = {"payment_status": payment.payment_status, "details": json.dumps(details)}
            if all(row[name] == value for name, value in values.items()):
                return render_booking(row)
            return self._update_booking(connection, row, values)

        return await self._database.write(work)

    # Helpers that run inside a transaction

    def _lock_booking(self, connection: Connection, booking_id: str) -> tuple[Inventory, dict[str, Any]]:
        """Lock a booking's offer, then the booking. Return the offer's seat counts and the booking row."""
        params = {"booking": booking_id, "trace": current_trace()}
        offer_id = connection.execute(SELECT_BOOKING_OFFER, params).scalar()
        if offer_id is None:
            raise _not_found_error(booking_id)
        inventory, _ = lock_offer(connection, offer_id)
        return inventory, self._lock_booking_row(connection, booking_id)

    @staticmethod
    def _lock_booking_row(connection: Connection, booking_id: str) -> dict[str, Any]:
        """Lock a booking and return its row. The extra key `now` is the database time after locking."""
        params = {"booking": booking_id, "trace": current_trace()}
        row = connection.execute(LOCK_BOOKING, params).mappings().first()
        if row is None:
            raise _not_found_error(booking_id)
        now = connection.execute(SELECT_NOW).scalar_one()
        return {**row, "now": now}

    def _apply_step(
        self, connection: Connection, row: dict[str, Any], step: BookingTransition
    ) -> dict[str, Any]:
        if step.refusal:
            raise RequestRejectedError(409, step.refusal)
        if not step.changed:
            return render_booking({**row, "state": step.state})
        return self._update_booking(connection, row, {"state": step.state.value})

    def _update_booking(
        self, connection: Connection, row: dict[str, Any], values: dict[str, Any]
    ) -> dict[str, Any]:
        """Update columns of a booking, increment its version, and notify the other nodes of the change."""
        values = {**values, "version": row["version"] + 1}
        connection.execute(update(bookings).where(bookings.c.id == row["id"]).values(**values))
        if self._database.is_postgresql:
            connection.execute(
                text("SELECT pg_notify(:channel, :id)"), {"channel": NOTIFY_CHANNEL, "id": row["id"]}
            )
        return render_booking({**row, **values})


def _not_found_error(booking_id: str) -> RequestRejectedError:
    return RequestRejectedError(404, f"there is no booking '{booking_id}'")


def _restart_transaction(connection: Connection) -> None:
    """Roll back the transaction and start a new one."""
    connection.rollback()
    connection.begin()


def _load_stored_response(
    connection: Connection, key: str, request_digest: str, requested: BookingRequest
) -> StoredResponse:
    """Return the response that is stored with an idempotency key.

    Raises:
        RequestRejectedError: The key was used for a different request.
        DatabaseUnavailableError: The key has just expired and been deleted.
    """
    row = connection.execute(SELECT_STORED_RESPONSE, {"the_key": key}).mappings().first()
    if row is None:
        raise DatabaseUnavailableError("the idempotency key expired during the request")
    if row["digest"] != request_digest:
        raise RequestRejectedError(422, "this Idempotency-Key was used with another body")
    if row["answer"] is not None:
        return StoredResponse(row["status"], row["answer"], row["location"], is_replayed=True)

    view = rebuild_booking(connection, row["location"], requested)
    return replace(_created_response(view, row["location"]), is_replayed=True)


def _created_response(message: dict[str, Any], location: str = "") -> StoredResponse:
    return StoredResponse(201, json.dumps({"message": message, "status": "successful"}), location)


def _rejection_response(error: RequestRejectedError) -> StoredResponse:
    """Build the error response that is stored with the idempotency key, so that a retry gets the same error.

    The transaction's earlier writes to the `customers` table may be committed with the response, which is
    harmless.
    """
    body = json.dumps({"message": f"<Error> {error.message}", "status": "failure"})
    return StoredResponse(error.status, body)
