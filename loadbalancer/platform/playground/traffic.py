"""Sends the playground's requests to the load balancer's own port, as any client would.

The page cannot send them itself. A browser opens only six connections to a host, and a frozen replica would
soon hold them all.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from loadbalancer.config.options.global_options import GlobalOptions
from loadbalancer.platform.playground.stretch import Detour
from loadbalancer.util.clock_and_random import new_rng
from loadbalancer.util.lazy_imports import aiohttp
from loadbalancer.util.tasks import BackgroundTasks
from loadbalancer.util.urls import LOOPBACK_FOR_WILDCARD, format_url

USERS = ("alice", "bob", "carol", "dave", "erin", "frank", "grace", "heidi", "ivan", "judy", "kim", "leo")

MAX_RATE = 100
"""The highest number of requests per second."""

MAX_IN_FLIGHT = 200
"""No request is sent while this many wait. Each takes three of the load balancer's file descriptors."""

MAX_RESULTS = 30 * MAX_RATE
"""Enough results for the 30 seconds that the page draws."""


@dataclass(frozen=True, slots=True)
class RequestResult:
    """What the client of one request saw.

    Args:
        number: Counts from 1, in the order of completion.
        ended_at: The event loop time.
        user: The request's `X-Request-Id`, or None if it had none.
        replica: The hostname of the replica that responded, or None if none did.
        status: The HTTP status, or 0 if the connection failed.
        detour: Why the policy sent the request to another replica than its owner, if it did.
    """

    number: int
    ended_at: float
    seconds: float
    user: str | None
    replica: str | None
    status: int
    detour: Detour | None = None


def build_traffic_url(settings: GlobalOptions) -> str:
    """Return the URL of the sample's greeting. No part of it comes from an admin request."""
    scheme = "https" if settings.uses_https else "http"
    host = LOOPBACK_FOR_WILDCARD.get(settings.host, settings.host)
    return format_url(scheme, host, settings.port, "/home?playground")


def _shuffle_users() -> Iterator[str]:
    """Yield the users in rounds. In a fixed order, even round robin would keep each on one replica."""
    rng = new_rng()
    while True:
        yield from rng.sample(USERS, len(USERS))


class TrafficGenerator:
    """Sends requests at a steady rate, however slow the responses are, and keeps their latest results.

    Args:
        predict_detour: Says why a user's request would now leave its owner.
    """

    def __init__(
        self,
        client: aiohttp.ClientSession,
        url: str,
        predict_detour: Callable[[str], Detour | None] = lambda user: None,
    ) -> None:
        self._predict_detour = predict_detour
        self._client = client
        self._url = url
        self._loop = asyncio.get_running_loop()
        self._requests = BackgroundTasks()
        self._timer: asyncio.TimerHandle | None = None
        self._users = _shuffle_users()

        self.results: deque[RequestResult] = deque(maxlen=MAX_RESULTS)
        self.in_flight = 0
        self.completed = 0
        self.failed = 0

    def start(self, rate: int, *, has_users: bool) -> None:
        """Send `rate` requests per second from now on."""

        def send_next(due_at: float) -> None:
            if self.in_flight < MAX_IN_FLIGHT:
                self.in_flight += 1
                self._requests.start(
                    self._send(next(self._users) if has_users else None), "playground request"
                )

            # A busy event loop lowers the rate, and causes no burst afterwards.
            next_at = max(due_at + 1 / rate, self._loop.time())
            self._timer = self._loop.call_at(next_at, send_next, next_at)

        self.stop()
        send_next(self._loop.time())

    def stop(self) -> None:
        """Send no more requests. Those in flight continue."""
        if self._timer is not None:
            self._timer.cancel()

    async def close(self) -> None:
        self.stop()
        await self._requests.cancel()

    async def fetch(self, request_id: str | None) -> tuple[int, str | None]:
        """Send one request without recording it. Return its status and replica, as in `RequestResult`."""
        headers = {"X-Request-Id": request_id} if request_id else {}

        try:
            # The port is this process's own, and its certificate is for another name.
            async with self._client.get(
                self._url, headers=headers, allow_redirects=False, ssl=False
            ) as response:
                await response.read()
        except aiohttp.ClientError:
            return 0, None

        return response.status, response.headers.get("X-Replica")

    async def _send(self, user: str | None) -> None:
        started_at = self._loop.time()
        detour = self._predict_detour(user) if user else None
        try:
            status, replica = await self.fetch(user)
        finally:
            self.in_flight -= 1

        self.completed += 1
        if status != 200:
            self.failed += 1

        # The loads may change before the request reaches the proxy, so the response must bear the detour out.
        if detour is not None and detour.target != replica:
            detour = None

        now = self._loop.time()
        result = RequestResult(self.completed, now, now - started_at, user, replica, status, detour)
        self.results.append(result)
