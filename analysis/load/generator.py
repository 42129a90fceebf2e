"""Sends and times requests in a closed or open loop.

A **closed loop** has a fixed number of clients, each of which waits for a response before it sends its next
request. A stalled server then receives fewer requests, so the stall shows in few latencies ("coordinated
omission": Tene, 2013). In an **open loop**, requests arrive as a Poisson process that is independent of the
responses, and latency is measured from the scheduled start. A stall then shows in every request that it
delays.
"""

import asyncio
import gc
import random
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import cycle
from time import perf_counter as now  # uvloop's `loop.time` has a resolution of 1 ms
from urllib.parse import urlsplit

from analysis.load.connection import LoadConnection
from analysis.load.record import LoadRecord

RequestFactory = Callable[[int], bytes]
"""A function that returns the bytes of the HTTP request with a given sequence number."""

TIMEOUT_CHECK_SECONDS = 0.1
"""How often to check for requests that have timed out."""

MAX_CONCURRENT_CONNECTS = 256


@dataclass(frozen=True)
class LoadTarget:
    """The server and the path, including the query, to send requests to."""

    host: str
    port: int
    tls: bool
    path: str

    @classmethod
    def parse(cls, url: str) -> "LoadTarget":
        """Parse a URL.

        Raises:
            ValueError: The text is not an HTTP or HTTPS URL with a host.
        """
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{url!r} is not a URL such as http://127.0.0.1:5000/home")
        path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        tls = parts.scheme == "https"
        return cls(parts.hostname, parts.port or (443 if tls else 80), tls, path)

    def build_get(self, request_id: str = "") -> bytes:
        """Build a raw GET request. If `request_id` is empty, the load balancer generates one."""
        header = f"X-Request-Id: {request_id}\r\n" if request_id else ""
        return f"GET {self.path} HTTP/1.1\r\nHost: {self.host}:{self.port}\r\n{header}\r\n".encode()


@dataclass(frozen=True)
class LoadProfile:
    """How many requests to send, and how to pace them.

    Args:
        requests: The number of measured requests.
        concurrency: The number of clients in a closed loop, or the connection limit in an open loop.
        rate: Requests per second for an open loop, or 0 for a closed loop.
        warm_up: The number of unmeasured requests to send first.
        timeout: The request timeout in seconds.
        seed: The seed for an open loop's arrival times.
        together: Whether all clients of a closed loop connect before the first request is sent.
    """

    requests: int = 10_000
    concurrency: int = 100
    rate: float = 0.0
    warm_up: int = 0
    timeout: float = 30.0
    seed: int = 1
    together: bool = False


async def run_load(
    target: LoadTarget,
    load: LoadProfile,
    make: RequestFactory | None = None,
    progress: Callable[[int], None] | None = None,
    servers: Sequence[LoadTarget] = (),
    on_success: Callable[[int], None] | None = None,
) -> LoadRecord:
    """Send all requests, wait for the last response, and return the record of the run.

    Args:
        make: Builds each request. The default is a GET of the target's path, without a request ID.
        progress: Called periodically with the number of finished requests.
        servers: Where to connect in place of the target. Each new connection goes to the next of them.
        on_success: Called with the sequence number of each request that gets 200.
    """
    plain = target.build_get()
    generator = _Generator(
        servers or [target],
        load,
        make or (lambda number: plain),
        progress or (lambda ended: None),
        on_success,
    )
    gc.freeze()  # Otherwise, collecting unrelated objects would count as latency.
    try:
        return await generator.run()
    finally:
        gc.unfreeze()


class _Generator:
    """Sends the requests of one load profile over a pool of connections and records their results."""

    def __init__(
        self,
        servers: Sequence[LoadTarget],
        load: LoadProfile,
        make: RequestFactory,
        progress: Callable[[int], None],
        on_success: Callable[[int], None] | None = None,
    ) -> None:
        self._servers = cycle(servers)
        self._load = load
        self._make = make
        self._progress = progress
        self._on_success = on_success
        self._loop = asyncio.get_running_loop()
        self._idle: list[LoadConnection] = []
        self._connections: set[LoadConnection] = set()
        self._opening = asyncio.Semaphore(MAX_CONCURRENT_CONNECTS)
        self._opened = 0
        self._due: deque[tuple[int, float]] = deque()
        """(sequence number, scheduled start time) of each request that is waiting for a connection."""
        self._in_flight: dict[LoadConnection, float] = {}
        """The scheduled start of the request on each busy connection."""
        self._record = LoadRecord()
        self._next = -load.warm_up
        self._finished_count = -load.warm_up
        self._finished = asyncio.Event()
        self._started_at = 0.0
        self._tls = ssl._create_unverified_context() if servers[0].tls else None  # noqa: S323 - the load is a measurement
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> LoadRecord:
        self._started_at = now()
        timeout_task = asyncio.create_task(self._check_timeouts())
        arrival_task = asyncio.create_task(
            self._run_open_loop() if self._load.rate else self._start_closed_loop()
        )
        try:
            await self._finished.wait()
            await arrival_task
        finally:
            for task in (timeout_task, arrival_task, *self._tasks):
                task.cancel()
            for connection in self._connections:
                connection.transport.abort()
        self._record.origin = self._started_at
        self._record.duration = now() - self._started_at
        return self._record

    async def _start_closed_loop(self) -> None:
        """Send the first request of each client. Every finished request then triggers the next one."""
        clients = min(self._load.concurrency, self._load.requests + self._load.warm_up)
        if self._load.together:
            self._opened = clients
            await asyncio.gather(*(self._open() for _ in range(clients)))
        for _ in range(clients):
            self._take_next()

    async def _run_open_loop(self) -> None:
        """Start requests at random (Poisson) arrival times, without waiting for responses."""
        rng = random.Random(self._load.seed)
        due = self._started_at
        for number in range(-self._load.warm_up, self._load.requests):
            due += rng.expovariate(self._load.rate)
            if (wait := due - now()) > 0:
                await asyncio.sleep(wait)
            if number == 0:
                self._started_at = due
            self._start_request(number, due)

    def _take_next(self) -> None:
        if self._next < self._load.requests:
            number = self._next
            self._next += 1
            due = now()
            if number == 0:
                self._started_at = due
            self._start_request(number, due)

    def _start_request(self, number: int, due: float) -> None:
        while self._idle:
            connection = self._idle.pop()
            if connection.is_usable:
                self._send(connection, number, due)
                return
        self._due.append((number, due))  # A request that gets no connection goes to the back of the queue.
        if self._opened < self._load.concurrency:
            self._opened += 1
            task = asyncio.create_task(self._open())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _open(self) -> None:
        server = next(self._servers)
        try:
            async with self._opening, asyncio.timeout(self._load.timeout):
                _, connection = await self._loop.create_connection(
                    lambda: LoadConnection(self._on_response, self._on_connection_closed),
                    server.host,
                    server.port,
                    ssl=self._tls,
                )
        except (OSError, TimeoutError) as error:
            self._opened -= 1
            if self._due:
                reason = "refused" if isinstance(error, ConnectionRefusedError) else "no connection"
                self._finish_request(*self._due.popleft(), 0, reason.encode())
            return
        self._connections.add(connection)
        if self._due:
            self._send(connection, *self._due.popleft())
        else:
            self._idle.append(connection)

    def _send(self, connection: LoadConnection, number: int, due: float) -> None:
        self._in_flight[connection] = due
        connection.send(number, self._make(number))

    def _on_response(self, connection: LoadConnection, status: int, body: bytes) -> None:
        number, due = connection.request, self._in_flight.pop(connection)
        if not connection.transport.is_closing():
            self._idle.append(connection)
            if self._due:
                self._start_request(*self._due.popleft())
        self._finish_request(number, due, status, body)

    def _on_connection_closed(self, connection: LoadConnection) -> None:
        self._connections.discard(connection)
        self._opened -= 1
        if self._due:
            self._start_request(*self._due.popleft())

    def _finish_request(self, number: int, due: float, status: int, body: bytes) -> None:
        self._finished_count += 1
        if number >= 0:
            self._record.add(number, due - self._started_at, now() - due, status, body)
        if self._on_success and status == 200:
            self._on_success(number)
        if not self._load.rate:
            self._take_next()
        if self._finished_count == self._load.requests:
            self._finished.set()

    async def _check_timeouts(self) -> None:
        """Report progress and fail timed-out requests until cancelled."""
        while True:
            await asyncio.sleep(TIMEOUT_CHECK_SECONDS)
            self._progress(max(self._finished_count, 0))
            late = now() - self._load.timeout
            for connection, due in list(self._in_flight.items()):
                if due < late:
                    connection.abort_request("timed out")
