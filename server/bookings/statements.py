"""Prebuilt SQL statements for frequent transactions. Building a statement takes longer than executing it.

Callers pass values by their `bindparam` names. SQLAlchemy's `ON CONFLICT` constructs differ between SQLite
and PostgreSQL, so `make_statements` builds those statements for the database in use.
"""

from dataclasses import dataclass
from typing import Any

from sqlalchemy import Executable, and_, bindparam, case, func, insert, literal_column, select, update
from sqlalchemy.dialects import postgresql, sqlite

from server.bookings.rules import State
from server.bookings.schema import DatabaseNow, TraceAnnotation, bookings, customers, idempotency_keys, offers

_param: Any = bindparam

LOCK_OFFER = (
    select(offers.c.capacity, offers.c.taken, offers.c.price)
    .where(offers.c.id == _param("offer"))
    .with_for_update()
)

TAKE_SEATS = (
    update(offers)
    .where(offers.c.id == _param("offer"), offers.c.taken + _param("seats") <= offers.c.capacity)
    .values(taken=offers.c.taken + _param("seats"))
    .returning(offers.c.price)
)
"""Books seats of an offer and returns its price. Returns no row for an unknown offer or too few seats."""

UPDATE_TAKEN_SEATS = update(offers).where(offers.c.id == _param("offer")).values(taken=_param("seats_taken"))

SELECT_STORED_RESPONSE = select(idempotency_keys).where(idempotency_keys.c.key == _param("the_key"))

INSERT_BOOKING = (
    insert(bookings)
    .values(
        {
            **{
                name: _param(name)
                for name in bookings.c.keys()  # noqa: SIM118 - no dictionary
                if name not in ("booked_at", "expires_at", "state", "version")
            },
            "state": State.HELD.value,
            "version": 1,
            "booked_at": DatabaseNow(),
            "expires_at": DatabaseNow() + _param("hold", type_=bookings.c.expires_at.type),
        }
    )
    .returning(bookings.c.booked_at, bookings.c.expires_at)
)

IS_EXPIRED_HOLD = and_(
    bookings.c.state == literal_column(f"'{State.HELD}'"), bookings.c.expires_at <= DatabaseNow()
)
"""Matches held bookings whose deadline has passed.

The state is an SQL literal so that the query planner can use the partial index on held bookings.
"""

RELEASE_EXPIRED = (
    update(bookings)
    .where(bookings.c.offer_id == _param("offer"), IS_EXPIRED_HOLD)
    .values(state=State.EXPIRED.value, version=bookings.c.version + 1)
    .returning(bookings.c.seats)
)

SELECT_BOOKING_OFFER = select(bookings.c.offer_id, TraceAnnotation(_param("trace"))).where(
    bookings.c.id == _param("booking")
)

LOCK_BOOKING = (
    select(bookings, TraceAnnotation(_param("trace")))
    .where(bookings.c.id == _param("booking"))
    .with_for_update()
)

SELECT_NOW = select(DatabaseNow().label("now"))

SELECT_BOOKINGS = select(
    bookings,
    DatabaseNow().label("now"),
    case((IS_EXPIRED_HOLD, bookings.c.offer_id)).label("offer_to_settle"),
)
"""Selects bookings. `offer_to_settle` is the offer id for a hold past its deadline, or else NULL."""

READ_BOOKING = SELECT_BOOKINGS.add_columns(TraceAnnotation(_param("trace"))).where(
    bookings.c.id == _param("booking")
)

SELECT_OFFERS = select(
    offers.c.id,
    offers.c.title,
    offers.c.capacity,
    offers.c.price,
    (offers.c.capacity - offers.c.taken).label("left"),
    select(bookings.c.offer_id)
    .where(bookings.c.offer_id == offers.c.id, IS_EXPIRED_HOLD)
    .limit(1)
    .scalar_subquery()
    .label("offer_to_settle"),
)
"""Selects offers. `offer_to_settle` is the offer id if a hold on it is past its deadline, or else NULL."""


@dataclass(frozen=True)
class DialectStatements:
    """The prebuilt statements that differ between SQLite and PostgreSQL.

    Args:
        upsert_customer: Inserts or updates a customer, and returns the customer's id.
        store_key: Stores an idempotency key with its response, or returns no row if the key exists. It blocks
            while another transaction is storing the same key.
    """

    upsert_customer: Executable
    store_key: Executable


def make_statements(is_postgresql: bool) -> DialectStatements:
    """Build the `ON CONFLICT` statements in the dialect of PostgreSQL or SQLite."""
    dialect_insert = postgresql.insert if is_postgresql else sqlite.insert
    store_key = (
        dialect_insert(idempotency_keys)
        .values(
            {
                "key": _param("the_key"),
                "digest": _param("digest"),
                "trace": TraceAnnotation(_param("trace")),
                "made_at": DatabaseNow(),
                **{name: _param(name) for name in ("status", "answer", "location")},
            }
        )
        .on_conflict_do_nothing()
        .returning(idempotency_keys.c.key)
    )
    insert_customer = dialect_insert(customers).values(
        {"id": _param("customer"), **{name: _param(name) for name in ("email", "name", "phone")}}
    )
    changes = {
        "name": insert_customer.excluded.name,
        "phone": func.coalesce(insert_customer.excluded.phone, customers.c.phone),
    }
    upsert = insert_customer.on_conflict_do_update(index_elements=["email"], set_=changes)
    upsert_customer = upsert.returning(customers.c.id, TraceAnnotation(_param("trace")))
    return DialectStatements(upsert_customer, store_key)
