"""Confirmations: each is sent at least once, even if the receiver or a node fails."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from server.bookings.outbox import ConfirmationOutbox
from server.bookings.retry_schedule import DeliveryRetryPolicy, DeliveryState
from tests.support.bookings.nodes import NodeClient, run_nodes
from tests.support.harness import wait_until

StatusPolicy = Callable[[int], int]
"""Returns the status for the n-th request; 0: no answer in time."""


@dataclass
class Receiver:
    """A receiver of confirmations."""

    answer: StatusPolicy
    url: str = ""
    received: list[tuple[dict[str, str], dict[str, Any]]] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    async def handle(self, request: web.Request) -> web.Response:
        self.received.append(({k.lower(): v for k, v in request.headers.items()}, await request.json()))
        self.changed.set()
        status = self.answer(len(self.received))
        if status == 0:
            await asyncio.Event().wait()  # Only the sender's timeout ends this request.
        return web.Response(status=status or 200, headers={"Location": "/login"})

    async def show_login(self, request: web.Request) -> web.Response:
        return web.Response(text="log in first")


@asynccontextmanager
async def run_receiver(answer: StatusPolicy) -> AsyncIterator[Receiver]:
    server = Receiver(answer)
    app = web.Application()
    app.router.add_post("/", server.handle)
    app.router.add_route("*", "/login", server.show_login)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0][:2]
    server.url = f"http://{host}:{port}/"
    yield server
    await runner.cleanup()


async def book_and_confirm(client: NodeClient, headers: dict[str, str] | None = None) -> str:
    await client.put_offer(50)
    booking = await client.create_booking()
    reply = await client.call("POST", f"/bookings/{booking}/confirm", headers=headers)
    assert reply.status == 200
    return booking


async def wait_for_message_state(client: NodeClient, state: str) -> dict[str, Any]:
    """Wait until the only message has this state, and return the message."""

    async def look() -> Any:
        return (await client.call("GET", f"/outbox?state={state}")).message["messages"]

    message: dict[str, Any] = (await wait_until(look))[0]
    return message


FAST_RETRIES = {"CONFIRMATION_DELAY": "0.05", "CONFIRMATION_TIMEOUT": "60"}
"""Fails at once and tries again soon. Only a receiver that gives no answer is worth a short time-out."""


async def test_retries_until_flaky_receiver_accepts(sqlite: str) -> None:
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    async with (
        run_receiver(lambda n: (500, 0, 204)[min(n, 3) - 1]) as server,
        run_nodes(
            sqlite,
            2,
            CONFIRMATIONS_URL=server.url,
            **{**FAST_RETRIES, "CONFIRMATION_TIMEOUT": "0.3", "CONFIRMATION_TRIES": "100"},
        ) as (first, _),
    ):
        booking = await book_and_confirm(first, {"traceparent": f"00-{trace}-00f067aa0ba902b7-01"})
        message = await wait_for_message_state(first, "delivered")
        assert (message["booking"], message["reason"]) == (booking, None)
    # On a busy machine, the time-out may end further tries, also before the receiver hears of them.
    assert 3 <= len(server.received) <= message["tries"]
    assert len({headers["idempotency-key"] for headers, _ in server.received}) == 1
    headers, body = server.received[-1]
    assert headers["traceparent"].startswith(f"00-{trace}-")
    assert body["id"] == headers["idempotency-key"]
    assert (body["kind"], body["booking"]["id"], body["booking"]["state"]) == (
        "confirmation",
        booking,
        "confirmed",
    )


async def test_dead_letter_can_be_retried(sqlite: str) -> None:
    async with run_receiver(lambda n: 500 if n <= 3 else 200) as server:
        variables: dict[str, Any] = {
            "CONFIRMATIONS_URL": server.url,
            "CONFIRMATION_TRIES": "3",
            **FAST_RETRIES,
        }
        async with run_nodes(sqlite, **variables) as (client,):
            await book_and_confirm(client)
            dead = await wait_for_message_state(client, "dead")
            assert dead["tries"] == 3
            assert "500" in dead["reason"]
            assert 'state="dead"} 1.0' in (await client.call("GET", "/metrics")).body.decode()
            assert (await client.call("POST", f"/outbox/{dead['id']}/retry")).status == 200
            assert (await wait_for_message_state(client, "delivered"))["id"] == dead["id"]
            reply = await client.call("POST", f"/outbox/{dead['id']}/retry")
            assert reply.status == 409
            assert "delivered" in reply.message


async def test_redirect_is_not_an_acknowledgement(sqlite: str) -> None:
    statuses = (301, 302, 303, 307, 308)
    async with run_receiver(lambda n: statuses[(n - 1) % 5]) as server:
        variables: dict[str, Any] = {
            "CONFIRMATIONS_URL": server.url,
            "CONFIRMATION_TRIES": "5",
            **FAST_RETRIES,
        }
        async with run_nodes(sqlite, **variables) as (client,):
            await book_and_confirm(client)
            dead = await wait_for_message_state(client, "dead")
            assert dead["tries"] == 5
            assert "308" in dead["reason"]
    assert len(server.received) == 5


async def test_retries_unreachable_receiver(sqlite: str) -> None:
    variables: dict[str, Any] = {
        "CONFIRMATIONS_URL": "http://127.0.0.1:9/",
        "CONFIRMATION_TRIES": "2",
        **FAST_RETRIES,
    }
    async with run_nodes(sqlite, **variables) as (client,):
        await book_and_confirm(client)
        dead = await wait_for_message_state(client, "dead")
        assert dead["tries"] == 2
        assert "receiver" in dead["reason"]


async def test_expired_lease_hands_message_over(database_url: str) -> None:
    """After one worker has been killed or suspended, another sends its message."""
    async with run_nodes(database_url, CONFIRMATIONS_URL="http://127.0.0.1:9/") as (client,):
        await client.node.dispatcher.stop()
        alive, first, second = (
            ConfirmationOutbox(client.node.database, DeliveryRetryPolicy(max_attempts=3, lease=lease), owner)
            for owner, lease in (("a/0", 600), ("a/1", 0.3), ("a/2", 600))
        )
        await book_and_confirm(client)
        assert len(await alive.claim(5)) == 1
        assert await second.claim(5) == []
        await book_and_confirm(client)
        (letter,) = await first.claim(5)
        (again,) = await wait_until(lambda: second.claim(5))
        assert (again.id, again.attempts) == (letter.id, 2)
        assert await first.record_outcome(letter, "") is None
        assert await second.record_outcome(again, "") is DeliveryState.DELIVERED


async def test_repeated_lease_expiry_creates_dead_letter(sqlite: str) -> None:
    async with run_nodes(sqlite, CONFIRMATIONS_URL="http://127.0.0.1:9/") as (client,):
        await client.node.dispatcher.stop()
        await book_and_confirm(client)
        outbox = ConfirmationOutbox(
            client.node.database, DeliveryRetryPolicy(max_attempts=2, lease=0.001), "a/1"
        )
        for _ in range(2):
            assert len(await wait_until(lambda: outbox.claim(5))) == 1

        async def given_up() -> Any:
            assert await outbox.claim(5) == []
            return (await client.call("GET", "/outbox?state=dead")).message["messages"]

        (dead,) = await wait_until(given_up)
        assert dead["tries"] == 2
        assert "worker" in dead["reason"]


async def test_concurrent_workers_send_each_message_once(database_url: str) -> None:
    async with (
        run_receiver(lambda n: 200) as server,
        run_nodes(database_url, 3, CONFIRMATIONS_URL=server.url, **FAST_RETRIES) as clients,
    ):
        await clients[0].put_offer(50)
        bookings = [await clients[0].create_booking() for _ in range(12)]
        await asyncio.gather(
            *(
                clients[n % 3].call("POST", f"/bookings/{booking}/confirm")
                for n, booking in enumerate(bookings)
            )
        )

        async def all_sent() -> bool:
            return (await clients[0].node.store.count_messages()).get("delivered") == 12

        await wait_until(all_sent)
    sent = [body["booking"]["id"] for _, body in server.received]
    assert sorted(sent) == sorted(bookings)
