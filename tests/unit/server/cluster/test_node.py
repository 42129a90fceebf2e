"""Cluster nodes: declared and inherited endpoints and timers; responses, rejections and timeouts."""

import asyncio
from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

import pytest

from server.cluster.endpoints import endpoint, timer
from server.cluster.node import Node, RefusedError, TimedOutError
from server.cluster.surroundings import Envelope, Kind
from tests.support.server.world import FakeNetwork


@dataclass(frozen=True)
class Read:
    key: str


@dataclass(frozen=True)
class Write:
    key: str
    value: int


@dataclass(frozen=True)
class Slow:
    seconds: float


@dataclass(frozen=True)
class Break:
    pass


@dataclass(frozen=True)
class Unknown:
    pass


class Store(Node):
    ticks = 0
    interval = 0.5

    @endpoint(Read)
    def read(self, message: Read, sender: str) -> int:
        if message.key not in self.storage:
            raise RefusedError(f"{message.key} is not here")
        value: int = self.storage[message.key]
        return value

    @endpoint(Write)
    def write(self, message: Write, sender: str) -> Generator[Any, Any, int]:
        """Write, then wait for a copy on any other node. This endpoint is a generator."""
        self.storage[message.key] = message.value
        if sender in self.others:
            return 0
        copies = yield self.wait_any([self.ask(other, message) for other in self.others])
        return len(copies)

    @endpoint(Slow)
    async def slow(self, message: Slow, sender: str) -> float:
        await self.sleep(message.seconds)
        return self.now()

    @endpoint(Break)
    def fail(self, message: Break, sender: str) -> None:
        raise ZeroDivisionError

    @timer("interval")
    def tick(self) -> None:
        self.ticks += 1


class Child(Store):
    """Inherits all endpoints and timers, overrides `read`, and adds a timer."""

    def read(self, message: Read, sender: str) -> int:
        return -1

    @timer(1.0)
    async def count(self) -> None:
        await self.sleep(0.5)
        self.storage["count"] = self.storage.get("count", 0) + 1


@pytest.mark.virtual_time
async def test_sync_generator_and_async_endpoints() -> None:
    world = FakeNetwork()
    a, b, _ = world.add(Store, "a", "b", "c")
    assert await a.ask("b", Write("x", 7)) == 0
    assert await a.ask("b", Read("x")) == 7
    assert await a.ask("b", Slow(0.2)) == pytest.approx(0.2, abs=0.1)
    b.storage.clear()
    with pytest.raises(RefusedError, match="x is not here"):
        await a.ask("b", Read("x"))
    assert not world.reports


@pytest.mark.virtual_time
async def test_generator_endpoint_waits_for_peers() -> None:
    world = FakeNetwork()
    world.add(Store, "a", "b", "c")
    outside = world.add(Store, "outside")[0]
    world.members.discard("outside")
    assert await outside.ask("a", Write("x", 7)) == 1
    await asyncio.sleep(0.1)
    assert [world.nodes[id].storage.get("x") for id in "abc"] == [7, 7, 7]


@pytest.mark.virtual_time
async def test_endpoints_and_timers_are_inherited() -> None:
    world = FakeNetwork()
    a, _b = world.add(Child, "a", "b")
    assert await a.ask("b", Read("x")) == -1
    await asyncio.sleep(10.0)
    assert a.ticks in (19, 20)
    assert a.storage["count"] in (6, 7)  # 1 s between runs of 0.5 s each


def test_rejects_duplicate_endpoint() -> None:
    with pytest.raises(TypeError, match=r"read.*again.*Read"):

        class Twice(Store):
            @endpoint(Read)
            def again(self, message: Read, sender: str) -> None: ...


@pytest.mark.virtual_time
async def test_request_times_out_and_late_response_is_dropped() -> None:
    world = FakeNetwork()
    a, _ = world.add(Store, "a", "b")
    with pytest.raises(TimedOutError, match="Slow"):
        await a.ask("b", Slow(2.0), timeout=0.5)
    await asyncio.sleep(3.0)
    world.cut.add(frozenset("ab"))
    with pytest.raises(TimedOutError):
        await a.ask("b", Read("x"))
    assert not world.reports
    assert not a._waiting


@pytest.mark.virtual_time
async def test_accepts_one_response_from_addressed_node() -> None:
    world = FakeNetwork(repeat=1.0)
    a, b = world.add(Store, "a", "b")
    b.storage["x"] = 1
    request = a.ask("b", Read("x"))
    number = world.sent[-1].number
    a.receive(Envelope("c", "a", Kind.ANSWER, number, "Read", 666))
    a.receive(Envelope("b", "someone else", Kind.ANSWER, number, "Read", 667))
    assert await request == 1
    await asyncio.sleep(1.0)
    assert not world.reports


@pytest.mark.virtual_time
async def test_endpoint_errors_reach_requester() -> None:
    world = FakeNetwork()
    a, _ = world.add(Store, "a", "b")
    with pytest.raises(RefusedError, match="Break"):
        await a.ask("b", Break())
    assert [(where, type(error)) for where, error in world.reports] == [("fail", ZeroDivisionError)]
    with pytest.raises(RefusedError, match="Unknown"):
        await a.ask("b", Unknown())


@pytest.mark.virtual_time
async def test_wait_any_applies_condition() -> None:
    world = FakeNetwork()
    a, b, c, _d = world.add(Store, "a", "b", "c", "d")
    b.storage["x"], c.storage["x"] = 1, 2
    requests = [a.ask(id, Read("x")) for id in "bcd"]  # d refuses
    assert await a.wait_any(requests, 1, condition=lambda value: value > 1) == [2]
    assert sorted(await a.wait_any(requests, 3)) == [1, 2]  # returns when no more replies can arrive
    assert await a.wait_all(requests) == [1, 2, None]
    started_at = a.now()
    assert await a.wait_any([a.ask("b", Slow(5.0), timeout=9.0)], timeout=0.3) == []
    assert a.now() - started_at == pytest.approx(0.3)
    assert await a.wait_any([]) == []


@pytest.mark.virtual_time
async def test_quorum_succeeds_or_raises() -> None:
    world = FakeNetwork()
    a, b, c, _d = world.add(Store, "a", "b", "c", "d")
    b.storage["x"], c.storage["x"] = 1, 2
    assert sorted(await a.quorum([a.ask(id, Read("x")) for id in "bcd"], 2)) == [1, 2]
    assert len(await a.quorum([a.ask(id, Read("x")) for id in "bc"], 1)) == 1
    with pytest.raises(RefusedError, match=r"\b2\b.*\b3\b"):
        await a.quorum([a.ask(id, Read("x")) for id in "bcd"], 3)


@pytest.mark.virtual_time
async def test_wait_all_times_out() -> None:
    world = FakeNetwork()
    a, b, _c = world.add(Store, "a", "b", "c")
    b.storage["x"] = 1
    requests = [a.ask("b", Read("x")), a.ask("c", Slow(5.0), timeout=9.0)]
    assert await a.wait_all(requests, timeout=0.5) == [1, None]


@pytest.mark.virtual_time
async def test_stopped_node_is_inactive() -> None:
    world = FakeNetwork()
    a, _b = world.add(Store, "a", "b")
    request = a.ask("b", Slow(5.0), timeout=9.0)
    await asyncio.sleep(1.2)
    before = a.ticks
    a.stop()
    await asyncio.sleep(5.0)
    assert a.ticks == before > 0
    assert request.future.cancelled()
    assert not a._tasks
