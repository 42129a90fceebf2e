"""Table definitions, and SQL functions that differ between SQLite and PostgreSQL.

Times are Unix milliseconds on the database's clock, and prices are in cents. Both are integers, which both
databases store exactly. `migration` creates the tables.
"""

from typing import Any

from sqlalchemy import (
    BigInteger,
    CheckConstraint,
    Column,
    ForeignKey,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
    text,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql.compiler import SQLCompiler
from sqlalchemy.sql.functions import FunctionElement

metadata = MetaData(
    naming_convention={
        "ix": "ix_%(table_name)s_%(column_0_N_name)s",
        "uq": "uq_%(table_name)s_%(column_0_name)s",
        "ck": "ck_%(table_name)s_%(constraint_name)s",
        "fk": "fk_%(table_name)s_%(column_0_name)s",
        "pk": "pk_%(table_name)s",
    }
)

IS_HELD = text("state = 'held'")

versions = Table("alembic_version", metadata, Column("version_num", String(32), primary_key=True))
"""The table whose single row holds the schema version. Its name is a part of the stored format."""

offers = Table(
    "offers",
    metadata,
    Column("id", String(64), primary_key=True),
    Column("title", String(200), nullable=False),
    Column("capacity", Integer, nullable=False),
    Column("price", BigInteger, nullable=False),
    # Seats of held and confirmed bookings. A constraint of the database keeps them within the capacity.
    # Summing the bookings instead would get slower with each booking, and would give concurrent transactions
    # no single row to lock.
    Column("taken", Integer, nullable=False, server_default=text("0")),
    CheckConstraint("taken >= 0 AND taken <= capacity", name="capacity"),
)

customers = Table(
    "customers",
    metadata,
    Column("id", String(36), primary_key=True),
    Column("email", String(200), nullable=False, unique=True),
    Column("name", String(200), nullable=False),
    Column("phone", String(200)),
)

bookings = Table(
    "bookings",
    metadata,
    Column("id", String(36), primary_key=True),
    Column("offer_id", ForeignKey("offers.id"), nullable=False),
    Column("customer_id", ForeignKey("customers.id"), nullable=False),
    # Name and phone number at the time of the booking. A later booking of the customer may change them.
    Column("name", String(200), nullable=False),
    Column("email", String(200), nullable=False),
    Column("phone", String(200)),
    Column("seats", Integer, nullable=False),
    Column("price", BigInteger, nullable=False),
    Column("state", String(10), nullable=False),
    Column("booked_at", BigInteger, nullable=False),
    Column("expires_at", BigInteger, nullable=False),
    Column("payment_status", String(10), nullable=False),
    Column("details", Text, nullable=False),
    Column("version", Integer, nullable=False, server_default=text("1")),
    CheckConstraint("seats > 0", name="seats"),
    Index(None, "customer_id", "id"),
    Index("ix_bookings_holds", "offer_id", "expires_at", postgresql_where=IS_HELD, sqlite_where=IS_HELD),
)

idempotency_keys = Table(
    "idempotency_keys",
    metadata,
    Column("key", String(200), primary_key=True),
    Column("digest", String(64), nullable=False),
    Column("trace", String(60), nullable=False),
    Column("made_at", BigInteger, nullable=False),
    Column("status", Integer),
    Column("answer", Text),
    Column("location", String(80)),
    Index(None, "made_at"),
)

outbox = Table(
    "outbox",
    metadata,
    Column("id", String(36), primary_key=True),
    Column("booking_id", ForeignKey("bookings.id"), nullable=False),
    Column("body", Text, nullable=False),
    Column("trace", String(60), nullable=False),
    Column("state", String(10), nullable=False),
    Column("tries", Integer, nullable=False, server_default=text("0")),
    Column("made_at", BigInteger, nullable=False),
    # When the message can next be claimed: the end of a backoff delay or of a lease.
    Column("due_at", BigInteger, nullable=False),
    Column("owner", String(120)),
    Column("reason", String(300)),
    Index(None, "state", "due_at"),
)


class DatabaseNow(FunctionElement[int]):
    """An SQL expression for the database's time in Unix milliseconds, which advances within a transaction."""

    type = BigInteger()
    inherit_cache = True
    name = "now_ms"


@compiles(DatabaseNow, "postgresql")
def _compile_now_postgresql(element: DatabaseNow, compiler: SQLCompiler, **_: Any) -> str:
    # PostgreSQL evaluates a scalar subquery once, so that a comparison with it can use an index.
    return "(SELECT CAST(extract(epoch FROM clock_timestamp()) * 1000 AS BIGINT))"


@compiles(DatabaseNow, "sqlite")
def _compile_now_sqlite(element: DatabaseNow, compiler: SQLCompiler, **_: Any) -> str:
    return "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)"


class TraceAnnotation(FunctionElement[str]):
    """An SQL expression that labels the current transaction with a `traceparent` and evaluates to that value.

    On PostgreSQL, the label is the transaction's `application_name`. On SQLite, nothing is labelled.
    """

    type = String()
    inherit_cache = True
    name = "traced"


@compiles(TraceAnnotation, "postgresql")
def _compile_trace_postgresql(element: TraceAnnotation, compiler: SQLCompiler, **options: Any) -> str:
    return f"set_config('application_name', {compiler.process(element.clauses, **options)}, true)"


@compiles(TraceAnnotation, "sqlite")
def _compile_trace_sqlite(element: TraceAnnotation, compiler: SQLCompiler, **options: Any) -> str:
    return str(compiler.process(element.clauses, **options))
