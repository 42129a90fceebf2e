"""The HTTP API of `bookings` on both databases, including regressions of an earlier implementation."""

import asyncio
import re
import sqlite3
import uuid
from datetime import datetime
from typing import Any

import asyncpg
import pytest
from sqlalchemy import Connection, select, update
from sqlalchemy.util import await_only

from server.bookings import schema
from server.bookings.database import TransactionBody
from server.bookings.request_models import hash_request, parse_bookings
from tests.support.bookings.nodes import NodeClient, run_nodes
from tests.support.harness import WAIT_TIMEOUT, wait_until

DETAILS: dict[str, Any] = {
    "travel_date": "2026-05-01",
    "return_date": "2026-05-09",
    "destination": "Lisbon",
    "departure_city": "Oslo",
    "flight_number": "TP 769",
    "hotel": "Ritz",
    "room_type": "double",
    "payment_status": "pending",
    "payment_method": "card",
    "agency": "Fernweh",
    "special_requests": "a quiet room",
    "loyalty_number": "L-1",
}


async def test_booking_lifecycle(database_url: str) -> None:
    async with run_nodes(database_url) as (client,):
        reply = await client.call("PUT", "/offers/f1", {"title": "Flight", "capacity": 5, "price": 129.5})
        assert reply.status == 201
        assert reply.message == {"id": "f1", "title": "Flight", "capacity": 5, "price": 129.5, "left": 5}
        reply = await client.book(2, **DETAILS)
        assert reply.status == 201
        booking = reply.message
        assert reply.headers["location"] == f"/bookings/{booking['id']}"
        assert (booking["state"], booking["seats"], booking["price"]) == ("held", 2, 259)
        assert booking["customer"] == {"name": "Ada", "email": "ada@x.org", "phone": None}
        assert {name: booking[name] for name in DETAILS} == DETAILS
        hold = datetime.fromisoformat(booking["expires_at"]) - datetime.fromisoformat(booking["booked_at"])
        assert abs(hold.total_seconds() - 900) < 1
        assert await client.seats_left() == 3

        for _ in range(2):  # A second confirmation has no effect.
            reply = await client.call("POST", f"/bookings/{booking['id']}/confirm")
            assert (reply.status, reply.message["state"]) == (200, "confirmed")
        reply = await client.call("PATCH", f"/bookings/{booking['id']}", {"payment_status": "paid"})
        assert (reply.message["payment_status"], reply.message["payment_method"]) == ("paid", "card")
        for _ in range(2):
            reply = await client.call("DELETE", f"/bookings/{booking['id']}")
            assert (reply.status, reply.message["state"]) == (200, "cancelled")
        assert await client.seats_left() == 5
        reply = await client.call("POST", f"/bookings/{booking['id']}/confirm")
        assert reply.status == 409
        assert "cancelled" in reply.message


async def test_etag_returns_304_until_booking_changes(sqlite: str) -> None:
    async with run_nodes(sqlite) as (client,):
        await client.put_offer(5)
        path = f"/bookings/{await client.create_booking()}"
        first = await client.call("GET", path)
        assert (first.status, first.headers["x-cache"]) == (200, "miss")
        again = await client.get_cache_hit(path, {"If-None-Match": f'"x", W/{first.headers["etag"]}'})
        assert (again.status, again.body) == (304, b"")
        await client.call("POST", f"{path}/confirm")
        changed = await client.call("GET", path, headers={"If-None-Match": first.headers["etag"]})
        assert (changed.status, changed.headers["x-cache"]) == (200, "miss")
        assert changed.headers["etag"] != first.headers["etag"]


async def test_concurrent_bookings_never_exceed_capacity(database_url: str) -> None:
    async with run_nodes(database_url, 3) as clients:
        await clients[0].put_offer(7)
        replies = await asyncio.gather(*(clients[n % 3].book(1 + n % 2) for n in range(24)))
        booked = sum(reply.message["seats"] for reply in replies if reply.status == 201)
        assert {reply.status for reply in replies} == {201, 409}
        assert booked in (6, 7)  # One seat is left if the last requests all want two.
        assert [await client.seats_left() for client in clients] == [7 - booked] * 3
        reply = await clients[0].book(2)
        assert reply.status == 409
        assert re.search(rf"'f1'.*\b{7 - booked}\b", reply.message)


async def test_idempotency_key_books_once(database_url: str) -> None:
    async with run_nodes(database_url, 2) as clients:
        await clients[0].put_offer(100)
        replies = await asyncio.gather(*(clients[n % 2].book(2, key="k1") for n in range(10)))
        assert {reply.status for reply in replies} == {201}
        assert len({reply.body for reply in replies}) == 1
        assert {reply.headers["location"] for reply in replies} == {replies[0].headers["location"]}
        assert await clients[0].seats_left() == 98
        other = await clients[1].book(3, key="k1")
        assert other.status == 422
        assert "Idempotency-Key" in other.message
        # A refusal is repeated for its key too, although there are free seats in the meantime.
        await clients[0].put_offer(1, "full")
        assert (await clients[0].book(2, key="k2", offer="full")).status == 409
        await clients[0].put_offer(5, "full")
        assert (await clients[1].book(2, key="k2", offer="full")).status == 409


@pytest.mark.parametrize("first_many", [False, True])
async def test_single_and_batch_bodies_differ_for_idempotency(sqlite: str, first_many: bool) -> None:
    booking = {"offer": "f1", "seats": 1, "customer": {"name": "Ada", "email": "ada@x.org"}}
    bodies: list[Any] = [booking, {"bookings": [booking]}]
    first, other = reversed(bodies) if first_many else bodies
    async with run_nodes(sqlite) as (client,):
        await client.put_offer(5)
        key = {"Idempotency-Key": "k"}
        replies = [await client.call("POST", "/bookings", body, key) for body in (first, other, first)]
        assert [reply.status for reply in replies] == [201, 422, 201]
        assert replies[2].headers["idempotency-replayed"] == "true"
        assert replies[2].body == replies[0].body


def test_stored_key_digests_are_stable() -> None:
    body = b'{"offer": "f1", "seats": 1, "customer": {"name": "Ada", "email": "ada@x.org"}}'
    one, many = parse_bookings(body)
    assert (
        hash_request(one, is_batch=many) == "d8c7e16ffa45300ef43482f6bfe5bae0f52631042db83abe49b4cd816f69a637"
    )
    assert (
        hash_request(one * 2, is_batch=True)
        == "217ccfff81d250ecdf29fb76abd9e296498274e2f1ca2925125a912cf44ae5e3"
    )


async def test_batch_booking_is_atomic(database_url: str) -> None:
    async with run_nodes(database_url) as (client,):
        await client.put_offer(3)
        await client.put_offer(1, "hotel")

        def many(*wanted: tuple[str, int]) -> dict[str, Any]:
            customer = {"name": "Ada", "email": "ada@x.org"}
            return {"bookings": [{"offer": o, "seats": n, "customer": customer} for o, n in wanted]}

        def key() -> dict[str, str]:
            return {"Idempotency-Key": uuid.uuid4().hex}

        reply = await client.call("POST", "/bookings", many(("f1", 1), ("hotel", 1), ("f1", 1)), key())
        assert reply.status == 201
        assert [booking["offer"] for booking in reply.message["bookings"]] == ["f1", "hotel", "f1"]
        reply = await client.call("POST", "/bookings", many(("f1", 1), ("hotel", 1)), key())
        assert reply.status == 409
        assert re.search(r"'hotel'.*\b0\b", reply.message)
        assert await client.seats_left() == 1
        listed = await client.call("GET", "/bookings?customer=ADA@x.org")
        assert len(listed.message["bookings"]) == 3


async def backdate_expiry(client: NodeClient, booking: str) -> None:
    """Move the end of a booking's hold one second into the past."""
    table = schema.bookings
    statement = update(table).where(table.c.id == booking).values(expires_at=schema.DatabaseNow() - 1000)
    await client.node.database.write(lambda connection: connection.execute(statement))


async def test_holds_expire_by_database_clock(database_url: str) -> None:
    async with (
        run_nodes(database_url) as (patient,),
        run_nodes(database_url, 2, HOLD_SECONDS="1") as (first, second),
    ):
        await patient.put_offer(1, "long")
        held = await patient.create_booking(offer="long")
        assert (await second.book(offer="long")).status == 409
        assert (await second.call("GET", f"/bookings/{held}")).message["state"] == "held"

        await first.put_offer(1)
        held = await first.create_booking()
        await second.call("GET", f"/bookings/{held}")  # The cached entry contains the expiry time.
        await wait_until(second.seats_left)
        reply = await second.call("GET", f"/bookings/{held}")
        assert (reply.message["state"], reply.message["expires_at"]) == ("expired", None)
        assert await second.seats_left() == 1
        reply = await first.call("POST", f"/bookings/{held}/confirm")
        assert reply.status == 409
        assert "expired" in reply.message

        taken = await patient.create_booking()
        assert (await first.call("POST", f"/bookings/{taken}/confirm")).status == 200
        await backdate_expiry(patient, taken)
        assert (await first.call("GET", f"/bookings/{taken}")).message["state"] == "confirmed"
        assert (await first.book()).status == 409


async def test_reads_wait_for_pending_confirmation(
    database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("server.bookings.node.CLEANUP_INTERVAL_SECONDS", 3600)
    async with run_nodes(database_url, 2) as (one, two):
        await one.put_offer(1)
        held = await two.create_booking()
        await backdate_expiry(two, held)
        # The confirmation decides at a time before the expiry, and the reads come after it.
        monkeypatch.setattr(
            "server.bookings.transactions.SELECT_NOW", select(schema.DatabaseNow() - 3_600_000)
        )
        decided, commit = asyncio.Event(), asyncio.Event()
        write = one.node.database.write

        async def write_slowly(work: TransactionBody[Any], timeout: float | None = None) -> Any:
            def work_and_wait(connection: Connection) -> Any:
                result = work(connection)
                decided.set()
                await_only(commit.wait())
                return result

            return await write(work_and_wait, timeout)

        monkeypatch.setattr(one.node.database, "write", write_slowly)

        confirming = asyncio.ensure_future(one.call("POST", f"/bookings/{held}/confirm"))
        await asyncio.wait_for(decided.wait(), WAIT_TIMEOUT)
        paths = ("/offers/f1", "/offers", f"/bookings/{held}", "/bookings")
        reads = [asyncio.ensure_future(two.call("GET", path)) for path in paths]
        await asyncio.wait(reads, timeout=0.2)  # A read that does not wait for the transaction ends here.
        commit.set()
        assert (await confirming).status == 200
        offer, offers, booking, bookings = [(await read).message for read in reads]
        assert [offer["left"], offers["offers"][0]["left"]] == [0, 0]
        listed = {entry["id"]: entry["state"] for entry in bookings["bookings"]}
        assert [booking["state"], listed[held]] == ["confirmed", "confirmed"]


async def test_rejects_capacity_below_booked_seats(sqlite: str) -> None:
    async with run_nodes(sqlite) as (client,):
        await client.put_offer(5)
        await client.create_booking(3)
        reply = await client.call("PUT", "/offers/f1", {"title": "t", "capacity": 2, "price": 1})
        assert reply.status == 409
        assert {"3", "f1"} <= set(re.findall(r"\w+", reply.message))
        reply = await client.call("PUT", "/offers/f1", {"title": "new", "capacity": 3, "price": 1})
        assert (reply.status, reply.message["left"], reply.message["title"]) == (200, 0, "new")


async def test_database_constraint_prevents_overbooking(database_url: str) -> None:
    async with run_nodes(database_url) as (client,):
        await client.put_offer(2)
        overbook = "UPDATE offers SET taken = 3 WHERE id = 'f1'"
        if database_url.startswith("sqlite"):
            file = sqlite3.connect(database_url.removeprefix("sqlite:///"))
            with pytest.raises(sqlite3.IntegrityError):
                file.execute(overbook)
            file.close()
        else:
            connection = await asyncpg.connect(database_url)
            with pytest.raises(asyncpg.CheckViolationError):
                await connection.execute(overbook)
            await connection.close()


async def test_keyset_pagination(database_url: str) -> None:
    async with run_nodes(database_url) as (client,):
        for number in range(5):
            await client.put_offer(9, f"o{number}")
        created = [await client.create_booking(offer=f"o{n}") for n in range(5)]
        seen, after = [], ""
        while after is not None:
            page = (await client.call("GET", f"/bookings?limit=2&after={after}")).message
            seen += [booking["id"] for booking in page["bookings"]]
            after = page["next"]
            if len(seen) == 2:
                created.append(await client.create_booking(offer="o0"))  # A new booking repeats no entry.
        assert seen == created
        page = (await client.call("GET", "/offers?limit=2&after=o1")).message
        assert [offer["id"] for offer in page["offers"]] == ["o2", "o3"]
        assert page["next"] == "o3"


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("method", "path", "body", "status", "pattern"),
    [
        ("POST", "/bookings", b"{", 400, "JSON"),
        ("POST", "/bookings", b"[]", 400, "Input should be an object"),
        ("POST", "/bookings", {"offer": "f1"}, 400, "seats: Field required"),
        ("POST", "/bookings", {"offer": "f1", "seats": True}, 400, "seats: Input should be a valid integer"),
        ("POST", "/bookings", {"bookings": []}, 400, "bookings: Tuple should have at least 1 item"),
        ("POST", "/bookings", b"[" * 100_000, 400, "body"),
        ("POST", "/bookings", b"x" * 300_000, 413, "262,?144"),
        ("PUT", "/offers/f1", {"title": "t", "capacity": -1, "price": 1}, 400, "capacity: "),
        ("PUT", "/offers/f1", {"title": "t", "capacity": 1, "price": 0.001}, 400, "price: "),
        *(
            ("PUT", "/offers/f1", b'{"title": "t", "capacity": 1, "price": %s}' % price, 400, pattern)
            for price, pattern in (
                (b"1e-400", "price: "),
                (b"1.0000000000000000001", "price: Decimal input should have no more than 2 decimal places"),
                (b"1000000000.01", "price: "),
                (b"1e999999999", "price: .*649.50"),
                (b'"1_0"', "price: .*649.50"),
                (b'" 1"', "price: .*649.50"),
                (b'"\xd9\xa1"', "price: .*649.50"),
                (b'"NaN"', "price: .*649.50"),
                (b"true", "price: .*649.50"),
                (b"null", "price: .*649.50"),
                (b"NaN", "JSON.*NaN"),
                (b"-Infinity", "JSON.*-Infinity"),
                (b"1" * 5000, "JSON"),
                (b'"\xff"', "JSON.*UTF-8"),
            )
        ),
        *(
            (
                "POST",
                "/bookings",
                {"offer": "f1", "seats": 1, "customer": {"name": "A", "email": "a@b"}, field: value},
                400,
                f"{field}: .*2026-05-01",
            )
            for field in ("travel_date", "return_date")
            for value in (0, 1700000000, 1.5, True, "1700000000", "2026-05-01T00:00:00", "2026-13-01")
        ),
        ("POST", "/bookings", {"offer": "f1", "seats": 1.0}, 400, "seats: Input should be a valid integer"),
        ("POST", "/bookings", {"bookings": {}}, 400, "bookings: Input should be a valid array"),
        ("POST", "/bookings", {"bookings": [1]}, 400, "bookings.0: Input should be an object"),
        ("PUT", "/offers/f1", {"title": "\x00", "capacity": 1, "price": 1}, 400, "title: "),
        ("PUT", "/offers/f1", {"title": "a\x1b[2J", "capacity": 1, "price": 1}, 400, "title: .*U.001B"),
        ("PUT", "/offers/f1", {"title": "a\u202eb", "capacity": 1, "price": 1}, 400, "title: .*U.202E"),
        ("POST", "/bookings", {"special_requests": "a\r\n\tb\x1b"}, 400, "special_requests: .*U.001B"),
        (
            "POST",
            "/bookings",
            {"offer": "f1", "seats": 1, "customer": {"name": "A", "email": "a\x1b@b"}},
            400,
            "email: .*U.001B",
        ),
        ("PUT", "/offers/f1", {"title": "t", "capacity": 1, "price": 1, "x": 1}, 400, "x: Extra inputs"),
        ("PUT", "/offers/a%00", {"title": "t", "capacity": 1, "price": 1}, 400, "(?i)id.*offer|offer.*id"),
        ("PUT", "/offers/%ff", {"title": "t", "capacity": 1, "price": 1}, 400, "path.*UTF-8"),
        ("GET", "/bookings/%ed%a0%80", None, 400, "path.*UTF-8"),
        ("GET", "/%ff", None, 400, "path.*UTF-8"),
        ("GET", "/bookings?customer=%ff", None, 400, "query.*UTF-8"),
        ("GET", "/offers/none", None, 404, "offer.*'none'"),
        ("GET", "/offers?limit=0", None, 400, "limit.*200.*'0'"),
        ("GET", "/offers?limit=201", None, 400, "limit.*200.*'201'"),
        ("GET", "/offers?limit=0000000010000", None, 400, "limit.*200.*'0000"),
        ("GET", "/bookings?limit=000000001" + "0" * 5000, None, 400, "limit.*200"),
        ("GET", "/outbox?limit=%D9%A1", None, 400, "limit.*200"),
        ("GET", "/bookings?after=%00", None, 400, "after"),
        ("GET", "/bookings?customer=%00", None, 400, "customer"),
        ("GET", "/bookings/none", None, 404, "booking.*'none'"),
        ("DELETE", f"/bookings/{uuid.UUID(int=0)}", None, 404, "booking.*'00000000"),
        ("POST", f"/bookings/{uuid.UUID(int=0)}/confirm", None, 404, "booking.*'00000000"),
        ("PATCH", f"/bookings/{uuid.UUID(int=0)}", {"payment_status": "lost"}, 400, "payment_status: "),
        ("GET", "/outbox?state=gone", None, 400, "pending.*delivered.*dead"),
        ("POST", f"/outbox/{uuid.UUID(int=0)}/retry", None, 404, "message.*'00000000"),
        ("GET", "/nothing", None, 404, "'/nothing'"),
        ("DELETE", "/offers", None, 405, "DELETE.*'/offers'"),
    ],
)
async def test_rejects_invalid_request(
    shared_node: NodeClient, method: str, path: str, body: Any, status: int, pattern: str
) -> None:
    reply = await shared_node.call(method, path, body, {"Idempotency-Key": "k"})
    assert reply.status == status
    assert reply.message.startswith("<Error> ")
    assert re.search(pattern, reply.message)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("price", "shown"),
    [
        (b"649.5", 649.5),
        (b'"649.50"', 649.5),
        (b"999999999.99", 999999999.99),
        (b"1E+2", 100),
        (b"0.1E+1", 1),
        (b"1.500", 1.5),
        (b"-0.0", 0),
        (b"0", 0),
    ],
)
async def test_parses_price_exactly(shared_node: NodeClient, price: bytes, shown: float) -> None:
    body = b'{"title": "t", "capacity": 1, "price": %s}' % price
    reply = await shared_node.call("PUT", "/offers/priced", body)
    assert (reply.status in (200, 201), reply.message["price"]) == (True, shown)


async def test_booking_requires_key_and_existing_offer(sqlite: str) -> None:
    async with run_nodes(sqlite) as (client,):
        for key in ("", "a b", "ä", "k" * 201):
            reply = await client.call("POST", "/bookings", {}, {"Idempotency-Key": key} if key else {})
            assert reply.status == 400
            assert re.search("Idempotency-Key.*200", reply.message)
        reply = await client.book(offer="none")
        assert reply.status == 404
        assert "'none'" in reply.message
        bad: dict[str, Any] = {"travel_date": "2026-05-02", "return_date": "2026-05-01"}
        reply = await client.book(1, **bad)
        assert reply.status == 400
        assert re.search("return_date.*travel_date", reply.message)
