"""If the database is unreachable, silent or locked, no request hangs and no change is made twice."""

import asyncio
import errno
import os
import re
import sqlite3
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import Connection, make_url, text
from sqlalchemy.util import await_only

from server.bookings.app import make_app
from server.bookings.database import DatabaseErrorKind, classify_error
from server.bookings.errors import DatabaseUnavailableError
from server.bookings.node import BookingNode
from server.bookings.settings import load_settings
from tests.support.bookings.database import DATABASE_URL_VARIABLE
from tests.support.bookings.nodes import NodeClient, run_nodes, wait_until_ready
from tests.support.bookings.proxy import DatabaseProxy
from tests.support.harness import WAIT_TIMEOUT, wait_until

SHORT_TIMEOUT_SECONDS = 1.0
"""Seconds after which a request to the database has failed, where a fault makes it wait without end."""


@pytest.fixture
async def proxy(postgresql: str) -> AsyncIterator[DatabaseProxy]:
    async with DatabaseProxy(postgresql) as running:
        yield running


async def wait_until_unhealthy(client: NodeClient) -> None:
    async def away() -> bool:
        return (await client.call("GET", "/heartbeat")).status == 503

    await wait_until(away)


async def wait_until_healthy(client: NodeClient) -> None:
    """Wait for a good heartbeat. A busy machine alone may cost a node some."""

    async def well() -> bool:
        return (await client.call("GET", "/heartbeat")).status == 200

    await wait_until(well)


async def test_lost_commit_response_books_once(proxy: DatabaseProxy) -> None:
    async with run_nodes(proxy.url) as (client,):
        await client.put_offer(5)
        proxy.lose_commits = 1
        reply = await client.book(2, key="k")
        assert proxy.lost.is_set()
        assert reply.status == 201  # The node repeated the request, and found its own key.
        assert await client.seats_left() == 3


@pytest.mark.wording
async def test_in_doubt_write_is_safe_to_retry(proxy: DatabaseProxy) -> None:
    async with run_nodes(proxy.url) as (client,):
        await client.put_offer(5)
        proxy.lose_commits, proxy.refuse_after_loss = 1, True
        reply = await client.book(2, key="k")
        assert proxy.lost.is_set()
        assert (reply.status, reply.headers["retry-after"]) == (503, "1")
        assert re.search("may have been done.*Idempotency-Key", reply.message)
        proxy.recover()
        await wait_until_ready(client.node)
        reply = await client.book(2, key="k")
        assert (reply.status, reply.headers["idempotency-replayed"]) == (201, "true")
        assert await client.seats_left() == 3


async def test_in_doubt_change_applies_once(proxy: DatabaseProxy) -> None:
    async with run_nodes(proxy.url) as (client,):
        await client.put_offer(5)
        booking = await client.create_booking(2)
        proxy.lose_commits = 1
        assert (await client.call("POST", f"/bookings/{booking}/confirm")).status == 200
        proxy.lose_commits = 1
        assert (await client.call("DELETE", f"/bookings/{booking}")).status == 200
        assert await client.seats_left() == 5
        counts = await client.node.store.count_messages()
        assert sum(counts.values()) == 1


@pytest.mark.parametrize("trouble", [DatabaseProxy.refuse, DatabaseProxy.hang])
async def test_node_is_unready_while_database_is_down(
    proxy: DatabaseProxy, trouble: Callable[[DatabaseProxy], None]
) -> None:
    async with run_nodes(proxy.url) as (client,):
        await client.put_offer(5)
        path = f"/bookings/{await client.create_booking()}"
        await client.call("GET", path)
        trouble(proxy)
        with client.request_timeout(SHORT_TIMEOUT_SECONDS):
            async with asyncio.timeout(WAIT_TIMEOUT):  # Silence would never end.
                replies = await asyncio.gather(client.book(key="k"), client.call("GET", "/offers/f1"))
            assert [reply.status for reply in replies] == [503, 503]
            await wait_until_unhealthy(client)

            async def no_longer_fresh() -> bool:
                return (await client.call("GET", path)).status == 503

            await wait_until(no_longer_fresh)  # The node serves the cached booking for less than a second.
            assert (await client.call("GET", "/metrics")).status == 200
        proxy.recover()
        await wait_until_healthy(client)
        await client.create_booking(key="k")
        assert await client.seats_left() == 3


async def test_detects_hung_database_before_request_timeout(proxy: DatabaseProxy) -> None:
    async with run_nodes(proxy.url, REQUEST_TIMEOUT="3600") as (client,):
        proxy.hang()
        await wait_until_unhealthy(client)
        proxy.recover()


async def test_node_starts_without_database(proxy: DatabaseProxy) -> None:
    proxy.refuse()

    async def come_back() -> None:
        await proxy.refused.wait()
        proxy.recover()

    coming = asyncio.create_task(come_back())
    async with run_nodes(proxy.url) as (client,):  # `nodes` waits until the node is ready.
        await client.put_offer(1)
    await coming


@pytest.fixture
async def slow_to_connect(proxy: DatabaseProxy) -> AsyncIterator[NodeClient]:
    """A node that has lost its connections. Each new one takes seconds, but less than `REQUEST_TIMEOUT`."""
    async with run_nodes(proxy.url) as (client,):
        await client.put_offer(5)
        proxy.refuse()
        await wait_until_unhealthy(client)
        proxy.connect_delay = 2.5
        proxy.recover()
        yield client


async def test_slow_connect_is_within_request_timeout(slow_to_connect: NodeClient) -> None:
    replies = await asyncio.gather(slow_to_connect.book(), slow_to_connect.call("GET", "/offers/f1"))
    assert [reply.status for reply in replies] == [201, 200]


async def test_slow_database_becomes_healthy(slow_to_connect: NodeClient) -> None:
    await wait_until_healthy(slow_to_connect)


@pytest.mark.usefixtures("slow_to_connect")
async def test_listens_on_slow_database(postgresql: str) -> None:
    other = await asyncpg.connect(postgresql)
    query = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND query LIKE 'LISTEN%'"
    await wait_until(lambda: other.fetchval(query))
    await other.close()


@pytest.mark.wording
async def test_row_lock_timeout_returns_503(postgresql: str) -> None:
    async with (
        run_nodes(postgresql, REQUEST_TIMEOUT=str(SHORT_TIMEOUT_SECONDS)) as (client,),
        run_nodes(postgresql) as (patient,),
    ):
        await patient.put_offer(5)
        other = await asyncpg.connect(postgresql)
        transaction = other.transaction()
        await transaction.start()
        await other.execute("SELECT * FROM offers WHERE id = 'f1' FOR UPDATE")
        waiting = asyncio.create_task(patient.book())
        reply = await client.book(key="k")
        assert reply.status == 503
        assert "was not done" in reply.message
        await wait_until_healthy(client)
        assert not waiting.done(), "the time-out of the node decides"
        await transaction.rollback()
        assert (await waiting).status == 201
        await patient.create_booking(key="k")
        await other.close()


@pytest.mark.wording
async def test_locked_sqlite_file_returns_503(sqlite: str) -> None:
    async with (
        run_nodes(sqlite, REQUEST_TIMEOUT=str(SHORT_TIMEOUT_SECONDS)) as (client,),
        run_nodes(sqlite) as (patient,),
    ):
        await patient.put_offer(5)
        other = sqlite3.connect(sqlite.removeprefix("sqlite:///"), isolation_level=None)
        other.execute("BEGIN IMMEDIATE")
        waiting = asyncio.create_task(patient.book())
        reply = await client.book(key="k")
        assert reply.status == 503
        assert "was not done" in reply.message
        assert await patient.seats_left() == 5  # Reads still work.
        await wait_until_healthy(client)
        assert not waiting.done(), "the time-out of the node decides"
        other.execute("ROLLBACK")
        other.close()
        assert (await waiting).status == 201
        await patient.create_booking(key="k")
        assert await patient.seats_left() == 3


def move(source: Path | str, target: Path | str) -> None:
    os.rename(source, target)


async def assert_unavailable(client: NodeClient, booking: str) -> None:
    """Check that a node refuses each kind of request with 503."""
    replies = [
        await client.book(),
        await client.call("GET", "/offers/f1"),
        await client.call("GET", "/bookings"),
        await client.call("POST", f"/bookings/{booking}/confirm"),
        await client.call("PUT", "/offers/f2", {"title": "t", "capacity": 1, "price": 1}),
    ]
    assert [reply.status for reply in replies] == [503] * len(replies)
    assert {reply.headers["retry-after"] for reply in replies} == {"1"}


async def test_removed_file_returns_503_until_restored(sqlite: str) -> None:
    path = Path(sqlite.removeprefix("sqlite:///"))
    files = [path, *(path.with_name(path.name + end) for end in ("-wal", "-shm"))]
    async with run_nodes(sqlite, 2) as clients:
        await clients[0].put_offer(5)
        booking = await clients[0].create_booking()
        for file in files:
            move(file, f"{file}.kept")
        for client in clients:
            await assert_unavailable(client, booking)  # Also before the watch has seen it.
            await wait_until_unhealthy(client)
            heartbeat = await client.call("GET", "/heartbeat")
            assert heartbeat.message == f"<Error> {client.node.monitor.reason}"
            assert "file" in heartbeat.message
            await assert_unavailable(client, booking)
            replies = await asyncio.gather(*(client.call("GET", "/offers/f1") for _ in range(12)))
            assert {reply.status for reply in replies} == {503}
        assert not any(file.exists() for file in files)
        for file in files:
            move(f"{file}.kept", file)
        for left, client in zip((4, 3), clients, strict=True):
            await wait_until_healthy(client)
            assert await client.seats_left() == left
            await client.create_booking()


async def test_nodes_with_different_files_never_serve_together(sqlite: str) -> None:
    path = Path(sqlite.removeprefix("sqlite:///"))
    async with run_nodes(sqlite) as (old,):
        await old.put_offer(1)
        booking = await old.create_booking()
        move(path, f"{path}.kept")
        async with run_nodes(sqlite) as (new,):  # It starts on a new file.
            await new.put_offer(1)
            assert (await new.book()).status == 201
            await assert_unavailable(old, booking)
            await wait_until_unhealthy(old)
            await assert_unavailable(old, booking)
            assert await new.seats_left() == 0


async def test_write_to_removed_file_is_not_acknowledged(sqlite: str) -> None:
    path = Path(sqlite.removeprefix("sqlite:///"))
    async with run_nodes(sqlite) as (client,):

        def remove(connection: Connection) -> None:
            connection.execute(text("SELECT 1"))
            move(path, f"{path}.kept")

        with pytest.raises(DatabaseUnavailableError) as refused:
            await client.node.database.write(remove)
        assert not refused.value.is_in_doubt  # It is rolled back.


async def test_node_is_unready_without_tables(database_url: str) -> None:
    async with run_nodes(database_url) as (client,):
        await client.put_offer(5)
        booking = await client.create_booking()

        def drop(connection: Connection) -> None:
            for table in ("outbox", "idempotency_keys", "bookings", "customers", "offers"):
                connection.execute(text(f"DROP TABLE {table}"))

        await client.node.database.write(drop)
        await wait_until_unhealthy(client)
        await assert_unavailable(client, booking)


async def test_dropped_database_returns_503(postgresql: str) -> None:
    async with run_nodes(postgresql, REQUEST_TIMEOUT=str(SHORT_TIMEOUT_SECONDS)) as (client,):
        async with run_nodes(postgresql) as (patient,):
            await patient.put_offer(5)
            booking = await patient.create_booking()
        server = await asyncpg.connect(os.environ[DATABASE_URL_VARIABLE])
        name = make_url(postgresql).database
        await server.execute(f"DROP DATABASE {name} WITH (FORCE)")
        await wait_until_unhealthy(client)
        await assert_unavailable(client, booking)
        await server.execute(f"CREATE DATABASE {name}")  # It is empty.
        await server.close()
        await assert_unavailable(client, booking)
        assert (await client.call("GET", "/heartbeat")).status == 503


def test_classifies_corrupt_file(tmp_path: Path) -> None:
    file = tmp_path / "junk"
    file.write_bytes(b"junk" * 1024)
    connection = sqlite3.connect(file)
    with pytest.raises(sqlite3.DatabaseError) as junk:
        connection.execute("SELECT * FROM offers")
    connection.close()
    assert classify_error(junk.value) is DatabaseErrorKind.CORRUPT
    file.write_bytes(b"")
    connection = sqlite3.connect(file)
    connection.execute("CREATE TABLE offers (id TEXT)")
    connection.execute("PRAGMA writable_schema = ON")
    connection.execute("UPDATE sqlite_schema SET rootpage = 99")
    connection.commit()
    connection.close()
    connection = sqlite3.connect(file)
    with pytest.raises(sqlite3.DatabaseError) as corrupt:
        connection.execute("SELECT * FROM offers")
    connection.close()
    assert corrupt.value.sqlite_errorname == "SQLITE_CORRUPT"
    assert classify_error(corrupt.value) is DatabaseErrorKind.CORRUPT


async def test_node_is_unready_if_file_cannot_be_opened(tmp_path: Path) -> None:
    folder = tmp_path / "bookings.sqlite3"
    folder.mkdir()
    node = BookingNode(
        load_settings({"DATABASE_URL": f"sqlite:///{folder}", "REQUEST_LOG": "off"}), "Server-1"
    )
    running: Any = make_app(node).test_app()
    async with running:

        async def refused() -> bool:
            return bool(node.monitor.reason)

        await wait_until(refused)
        assert not node.monitor.is_ready
        assert os.strerror(errno.EISDIR) in node.monitor.reason
        folder.rmdir()
        await wait_until_ready(node)


async def test_stalled_transaction_releases_lock(postgresql: str) -> None:
    async with (
        run_nodes(postgresql, REQUEST_TIMEOUT=str(SHORT_TIMEOUT_SECONDS)) as (first,),
        run_nodes(postgresql) as (second,),
    ):
        await second.put_offer(5)
        locked = asyncio.Event()

        def stop(connection: Connection) -> None:
            connection.execute(text("SELECT * FROM offers WHERE id = 'f1' FOR UPDATE"))
            locked.set()
            await_only(asyncio.sleep(600))

        stopped = asyncio.create_task(first.node.database.write(stop, timeout=600))
        await locked.wait()
        await second.create_booking()
        stopped.cancel()


async def test_trace_id_reaches_database(postgresql: str, capsys: pytest.CaptureFixture[str]) -> None:
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    async with run_nodes(postgresql, REQUEST_LOG="on") as (client,):
        await client.put_offer(5)
        other = await asyncpg.connect(postgresql)
        transaction = other.transaction()
        await transaction.start()
        await other.execute("SELECT * FROM offers WHERE id = 'f1' FOR UPDATE")
        header = {"traceparent": f"00-{trace}-00f067aa0ba902b7-01", "Idempotency-Key": "k"}
        body = {"offer": "f1", "seats": 1, "customer": {"name": "Ada", "email": "ada@x.org"}}
        waiting = asyncio.create_task(client.call("POST", "/bookings", body, header))
        query = (
            "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE $1 AND wait_event_type = $2"
        )

        async def seen() -> bool:
            await other.execute("SELECT pg_stat_clear_snapshot()")
            return bool(await other.fetchval(query, f"00-{trace}-%", "Lock"))

        await wait_until(seen)
        await transaction.rollback()
        reply = await waiting
        assert reply.headers["traceparent"].startswith(f"00-{trace}-")
        assert reply.headers["traceparent"] != header["traceparent"]
        assert (
            await other.fetchval("SELECT trace FROM idempotency_keys WHERE key = 'k'")
            == (reply.headers["traceparent"])
        )
        await other.close()
    line = next(line for line in capsys.readouterr().err.splitlines() if trace in line)
    for part in ('"node": "Server-1"', '"method": "POST"', '"status": 201', '"ms_database": ', '"ms_node": '):
        assert part in line
