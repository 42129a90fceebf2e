"""In-process `bookings` nodes, called without sockets. Each has its own cache and connection pool."""

import asyncio
import json
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

from quart import Quart
from quart.typing import TestClientProtocol

from server.bookings.app import make_app
from server.bookings.node import BookingNode
from server.bookings.settings import load_settings
from tests.support.harness import WAIT_TIMEOUT, wait_until

REQUEST_TIMEOUT = "60"
"""Seconds that the database has for a request: more than it needs on the busiest machine."""


@dataclass
class BookingsResponse:
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def message(self) -> Any:
        """The field `message` of the JSON body."""
        return json.loads(self.body)["message"]


@dataclass
class NodeClient:
    """Sends requests to one node.

    Args:
        node: The node.
        client: The test client of its application.
    """

    node: BookingNode
    client: TestClientProtocol
    made: int = field(default=0)

    async def call(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> BookingsResponse:
        """Send a request, and return the answer. A body that is not bytes is sent as JSON."""
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        send: Any = self.client.open  # Its typed protocol requires all arguments.
        raw = {"raw_path": path.partition("?")[0].encode()}  # The test client would encode the decoded path.
        response = await send(path, method=method, data=data, headers=headers or {}, scope_base=raw)
        return BookingsResponse(
            response.status_code, {k.lower(): v for k, v in response.headers}, await response.get_data()
        )

    async def get_cache_hit(self, path: str, headers: dict[str, str] | None = None) -> BookingsResponse:
        """Poll until the response is a cache hit. A node that could not revalidate in time misses again."""

        async def hit() -> BookingsResponse | None:
            reply = await self.call("GET", path, headers=headers)
            return reply if reply.headers["x-cache"] == "hit" else None

        reply = await wait_until(hit, WAIT_TIMEOUT)
        assert reply is not None
        return reply

    @contextmanager
    def request_timeout(self, seconds: float) -> Iterator[None]:
        """Shorten the node's timeout for requests that are meant to run into it."""
        with mock.patch.object(self.node.database, "_timeout", seconds):
            yield

    async def put_offer(self, capacity: int, offer: str = "f1", price: float = 10) -> None:
        """Create or change an offer."""
        body = {"title": "t", "capacity": capacity, "price": price}
        reply = await self.call("PUT", f"/offers/{offer}", body)
        assert reply.status in (200, 201), reply

    async def book(self, seats: int = 1, key: str = "", offer: str = "f1", **more: Any) -> BookingsResponse:
        """Book seats, with a new key if none is given."""
        body = {"offer": offer, "seats": seats, "customer": {"name": "Ada", "email": "ada@x.org"}, **more}
        return await self.call("POST", "/bookings", body, {"Idempotency-Key": key or uuid.uuid4().hex})

    async def create_booking(self, seats: int = 1, key: str = "", **more: Any) -> str:
        """Book seats, check that it succeeds, and return the id of the booking."""
        reply = await self.book(seats, key, **more)
        assert reply.status == 201, reply
        booking_id: str = reply.message["id"]
        return booking_id

    async def seats_left(self, offer: str = "f1") -> int:
        """Return the number of free seats."""
        seats: int = (await self.call("GET", f"/offers/{offer}")).message["left"]
        return seats


async def wait_until_ready(node: BookingNode) -> None:
    """Wait until a node has opened its database."""

    async def ready() -> bool:
        return node.monitor.is_ready

    await wait_until(ready, WAIT_TIMEOUT)


@asynccontextmanager
async def run_nodes(url: str, count: int = 1, **variables: Any) -> AsyncIterator[list[NodeClient]]:
    """Run nodes on one database.

    Args:
        url: URL of the database.
        count: Number of nodes.
        variables: Further environment variables of the nodes.
    """
    defaults = {"DATABASE_URL": url, "REQUEST_LOG": "off", "REQUEST_TIMEOUT": REQUEST_TIMEOUT}
    settings = load_settings({**defaults, **variables})
    async with AsyncExitStack() as stack:
        clients = []
        for number in range(1, count + 1):
            node = BookingNode(settings, f"Server-{number}")
            app: Quart = make_app(node)
            running: Any = app.test_app()
            await stack.enter_async_context(running)
            clients.append(NodeClient(node, app.test_client()))
        await asyncio.gather(*(wait_until_ready(client.node) for client in clients))
        yield clients
