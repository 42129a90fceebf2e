"""The clients of one cell. A *balancer* is a `product.Product` or a `textbook.Textbook`."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from tests.support.fleet.fakes import advance_time
from tests.support.grid.cells import OPEN_PATHS
from tests.support.grid.replicas import FILE_PATHS

TRAFFIC_SECONDS, CHANGE_AT, FAULT_AT = 70, 12, 20
OPEN_REQUESTS = 150
BLOCKING_SECONDS = 30

BURSTS, READS_PER_BURST, BURST_INTERVAL_SECONDS = 5, 14, 120
"""The slow reads. Two replicas need about 42 s for a burst, so none has to reach the timeout of 60 s."""

PAGE_RATE, TOKEN_RATE = 5.5, 1.6
"""The requests per second for each healthy replica, which use 55 % and 65 % of its capacity."""


@dataclass
class Request:
    """`seconds` is how long the replica needs, and `patience` how long the client waits for data."""

    method: str
    path: str
    seconds: float = 0.0
    patience: float = 3.0
    user: str = ""
    key: str = ""
    cookie: str | None = None


class Call:
    """What a client has seen of a response. The balancer fills it in, and replaces `close`."""

    def __init__(self):
        self.status = 0
        self.cookie = None
        self.has_data = False
        self.is_over = False
        self.is_served = False
        self.replica = None
        self.expectation = None
        """The key, the replica that must respond, and the snapshot for which that holds."""
        self.changed = asyncio.Event()
        self.close = lambda: None

    async def wait(self, seconds, until=lambda: False):
        """Wait until the response is over, or meets a condition."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not (self.is_over or until()):
                    self.changed.clear()
                    await self.changed.wait()


class Visitors:
    """Counts the requests that a healthy replica could have served, and how many of them were lost."""

    def __init__(self, cell, seed, balancer, replicas):
        self.sent = self.lost = 0
        self._cell, self._seed, self._balancer, self._replicas = cell, seed, balancer, replicas
        self._rng = cell.make_rng("visitors", seed)
        self._users = [f"user{self._rng.getrandbits(30)}" for _ in range(10)]
        self._cookies = {}

    @property
    def repeated(self):
        """How many times the replicas have worked on a request that one of them had already begun."""
        executions = self._replicas[1].executions
        return executions.total() - len(executions)

    async def run(self):
        count = OPEN_REQUESTS if self._cell.traffic in OPEN_PATHS else 0
        holders = [asyncio.create_task(self._hold_open(number)) for number in range(count)]
        await advance_time(3)

        # In some runs, the fleet changes before any page has followed the open requests.
        if self._cell.pool == "three+changes" and self._rng.random() < 0.3:
            await self._balancer.change("add")

        async with asyncio.TaskGroup() as group:
            group.create_task(self._change_fleet())
            group.create_task(self._start_fault(group))

            rate = self._compute_rate()
            for _ in range(int(rate * TRAFFIC_SECONDS)):
                request = self._make_request(self._rng.choice(self._users))
                group.create_task(self._count(request))
                for other in self._list_side_requests(request):
                    group.create_task(self._send(other))
                await advance_time(self._rng.expovariate(rate))

        for holder in holders:
            holder.cancel()
        if holders:
            await asyncio.wait(holders)

    def _compute_rate(self):
        """Return a rate that fits the replicas that serve after the fault."""
        cell = self._cell
        primaries = cell.replicas - bool(cell.backup)
        absent = cell.sick_replicas + (cell.fault == "blocking-request")
        return max(1, primaries - absent) * (TOKEN_RATE if cell.has_tokens else PAGE_RATE)

    # Events

    async def _change_fleet(self):
        changes = []
        if self._cell.pool == "three+add":
            changes = ["add"]
        elif self._cell.pool == "three+changes":
            rng = self._cell.make_rng("changes", self._seed)
            changes = rng.sample(["add", "kill", "deploy", "add-and-remove", "stall"], 3)

        for change in changes:
            await advance_time(CHANGE_AT)
            await self._balancer.change(change)

    async def _start_fault(self, _group):
        await advance_time(FAULT_AT)
        if self._cell.fault == "blip":
            self._replicas[1].fault = "blip"
        for number in range(1, self._cell.sick_replicas + 1):
            self._replicas[number].fault = self._cell.fault.partition("-")[2]
        if self._cell.fault == "blocking-request":
            await self._send(Request("GET", "/blocking", BLOCKING_SECONDS, 2 * BLOCKING_SECONDS))

    # Requests

    def _make_request(self, user):
        rng, key = self._rng, self._make_key(user)

        if self._cell.traffic == "images":
            return Request("GET", "/thumbnail.jpg", rng.uniform(0.1, 0.3), 3, user, key)

        if self._cell.has_pages:
            if rng.random() < 0.05:
                return Request("GET", "/slow", 2, 4, user, key)
            return Request("GET", "/page", rng.uniform(0.1, 0.3), 3, user, key)

        # A tenth of the clients ask for the whole text at once.
        method = "GET" if self._cell.traffic == "tokens-get" else "POST"
        if rng.random() < 0.1:
            return Request(method, "/completion", rng.uniform(0.5, 6), 11, user, key)
        return Request(method, "/tokens", rng.uniform(0.5, 6), 5, user, key)

    def _make_key(self, user):
        rng = self._rng
        match self._cell.keys:
            case "some-ids" if rng.random() < 0.3:
                return f"{rng.getrandbits(rng.choice([8, 128])):x}"
            case "unique-ids":
                return f"{rng.getrandbits(128):032x}"
            case "users":
                return user
            case "hot-key":
                return self._users[0] if rng.random() < 0.5 else f"key{rng.randrange(200)}"
        return ""

    def _list_side_requests(self, main):
        """Return the requests that accompany one that counts."""
        cell = self._cell
        quick = 5 if cell.traffic == "tokens+quick" else int(cell.fault == "one-500-but-static")
        requests = [Request("GET", "/static", user=main.user, key=main.key) for _ in range(quick)]

        path = {"broken-page": "/broken", "rate-limited-client": "/limited"}.get(cell.fault)
        if path and self._rng.random() < 0.1:
            key = {"none": "", "sticky": "", "unique-ids": main.key}.get(cell.keys, "bad")
            requests.append(Request("GET", path, user=self._users[1], key=key))
        return requests

    async def _count(self, request):
        call = await self._send(request)
        self.sent += 1
        self.lost += not call.is_served

        if call.is_served and self._cell.files == "files":
            await asyncio.gather(*(self._fetch_file(path, request) for path in FILE_PATHS))
        return call

    async def _fetch_file(self, path, page):
        """Files do not count, so that the losses with and without them can be compared."""
        has_own_id = page.key and self._cell.keys in ("some-ids", "unique-ids")
        key = f"{page.key}{FILE_PATHS.index(path)}" if has_own_id else page.key
        await self._send(Request("GET", path, user=page.user, key=key))

    async def _send(self, request):
        request.cookie = self._cookies.get(request.user)
        call = self._balancer.start(request)
        await call.wait(request.patience, until=lambda: call.has_data)

        call.is_served = call.status == 200 and (call.has_data or call.is_over)
        if self._cell.keys == "sticky" and call.cookie is not None:
            self._cookies[request.user] = call.cookie

        if call.has_data:
            await call.wait(10)
        call.close()
        return call

    async def _hold_open(self, number):
        rng = self._cell.make_rng("open", self._seed, number)
        path = rng.choice(OPEN_PATHS[self._cell.traffic])
        await advance_time(rng.uniform(0, 2))

        for _ in range(100):
            method = "POST" if path == "/subscribe" else "GET"
            call = self._balancer.start(Request(method, path, rng.uniform(10, 50)))
            try:
                await call.wait(55, until=lambda call=call: call.status)
                if call.status:
                    await call.wait(None)
            finally:
                call.close()
            await advance_time(3 if call.status >= 400 else 0.1)


class SlowReaders(Visitors):
    """Patient clients who ask for a slow report at about the same time."""

    async def run(self):
        async with asyncio.TaskGroup() as group:
            for _ in range(BURSTS):
                for _ in range(READS_PER_BURST):
                    await advance_time(self._rng.uniform(0.1, 0.2))
                    group.create_task(self._count(Request("GET", "/report", self._rng.uniform(5.5, 6.5), 60)))
                await advance_time(BURST_INTERVAL_SECONDS)
