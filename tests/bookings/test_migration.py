"""Schema migration: concurrent nodes create the tables once, and old databases open without data loss."""

import sqlite3
from pathlib import Path

import asyncpg
import pytest
from sqlalchemy import Connection, Inspector, inspect, make_url, text

from server.bookings.database import BookingDatabase
from server.bookings.errors import DatabaseUnavailableError
from server.bookings.migration import migrate
from server.bookings.settings import load_settings
from tests.support.bookings.nodes import REQUEST_TIMEOUT, NodeClient, run_nodes
from tests.support.harness import WAIT_TIMEOUT

SQL_DUMPS = Path(__file__).with_name("stored")
"""What the nodes of the first release had stored in each database, as statements of SQL."""


def describe_schema(connection: Connection) -> dict[str, object]:
    """The tables with all that makes them work, apart from the names of constraints."""
    inspector: Inspector = inspect(connection)
    return {
        table: (
            [
                (c["name"], str(c["type"]), c["nullable"], str(c["default"]))
                for c in inspector.get_columns(table)
            ],
            inspector.get_pk_constraint(table)["constrained_columns"],
            sorted(
                (str(f["constrained_columns"]), f["referred_table"])
                for f in inspector.get_foreign_keys(table)
            ),
            sorted(str(u["column_names"]) for u in inspector.get_unique_constraints(table)),
            sorted(c["sqltext"] for c in inspector.get_check_constraints(table)),
            sorted((str(i["name"]), str(i["column_names"])) for i in inspector.get_indexes(table)),
        )
        for table in inspector.get_table_names()
    }


async def restore(url: str) -> None:
    """Fill an empty database with what the first release had stored."""
    parsed_url = make_url(url)
    if parsed_url.get_backend_name() == "sqlite":
        with sqlite3.connect(str(parsed_url.database)) as connection:
            connection.executescript((SQL_DUMPS / "sqlite.sql").read_text())
        connection.close()
    else:
        server = await asyncpg.connect(url, timeout=WAIT_TIMEOUT)
        await server.execute((SQL_DUMPS / "postgresql.sql").read_text())
        await server.close()


async def read_schema(client: NodeClient) -> dict[str, object]:
    return await client.node.database.read(describe_schema)


async def test_concurrent_startup_creates_first_release_schema(database_url: str, tmp_path: Path) -> None:
    async with run_nodes(database_url, 4) as (client, *others):
        await client.put_offer(2)
        assert [await other.seats_left() for other in others] == [2, 2, 2]
        schema = await read_schema(client)
        versions = await client.node.database.read(
            lambda connection: list(connection.execute(text("SELECT * FROM alembic_version")).scalars())
        )
        assert versions == ["0001"]
    if database_url.startswith("sqlite"):
        url = f"sqlite:///{tmp_path}/stored.sqlite3"
        await restore(url)
        async with run_nodes(url) as (client,):
            assert await read_schema(client) == schema


async def test_opens_first_release_database(database_url: str) -> None:
    await restore(database_url)
    async with run_nodes(database_url) as (client,):
        assert (await client.call("GET", "/offers")).message["offers"] == [
            {"id": "f1", "title": "t", "capacity": 10, "price": 99.5, "left": 2},
            {"id": "gone", "title": "t", "capacity": 3, "price": 5, "left": 3},
        ]
        bookings = (await client.call("GET", "/bookings?customer=ada@x.org")).message["bookings"]
        assert [(booking["state"], booking["seats"], booking["payment_status"]) for booking in bookings] == [
            ("expired", 2, "pending"),
            ("held", 2, "pending"),
            ("held", 1, "paid"),
            ("confirmed", 3, "pending"),
            ("cancelled", 1, "pending"),
        ]
        held = bookings[1]
        again = await client.book(2, key="key-held", hotel="Ritz")
        assert (again.status, again.headers["idempotency-replayed"]) == (201, "true")
        assert {**again.message, "expires_at": None} == {**held, "expires_at": None}
        paid = await client.book(1, key="key-paid")
        assert paid.message["payment_status"] == "pending", "the first answer, not what came later"
        assert (await client.book(1, key="key-held")).status == 422
        assert (await client.book(9, key="key-refused")).status == 409
        assert (await client.call("POST", f"/bookings/{held['id']}/confirm")).message["state"] == "confirmed"
        assert (await client.call("DELETE", f"/bookings/{held['id']}")).message["state"] == "cancelled"
        assert await client.seats_left() == 4


async def test_key_without_a_response_is_replayed_like_one_with_it(sqlite: str) -> None:
    async with run_nodes(sqlite) as (client,):
        await client.put_offer(2)
        first = await client.book(1, key="key", hotel="Ritz")
        await client.call("POST", f"/bookings/{first.message['id']}/confirm")
        await client.node.database.write(
            lambda connection: connection.execute(text("UPDATE idempotency_keys SET answer = NULL"))
        )

        again = await client.book(1, key="key", hotel="Ritz")
        assert (again.message, again.headers["location"]) == (first.message, first.headers["location"])


async def test_rejects_newer_schema_version(sqlite: str) -> None:
    await restore(sqlite)
    with sqlite3.connect(str(make_url(sqlite).database)) as connection:
        connection.execute("UPDATE alembic_version SET version_num = '0007'")
    connection.close()
    database = BookingDatabase(
        load_settings({"DATABASE_URL": sqlite, "REQUEST_TIMEOUT": REQUEST_TIMEOUT}), "Server-1"
    )
    database.open()
    with pytest.raises(DatabaseUnavailableError, match=r"0007.*0001"):
        await database.write(migrate)
    await database.close()
