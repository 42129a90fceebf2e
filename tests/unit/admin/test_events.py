"""`/lb/events` starts with the current state, or resumes after the client's last event."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from quart import Quart

from loadbalancer.platform.status import traffic_sampler
from loadbalancer.platform.status.traffic_sampler import TrafficSampler
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.admin.rig import create_admin
from tests.support.fleet.fakes import FakeBackend, make_service
from tests.support.harness import WAIT_TIMEOUT


class EventClient:
    """Reads one stream."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._text = ""
        self.id = ""

    async def next(self) -> tuple[str, Any]:
        """Return the name and the data of the next event."""
        async with asyncio.timeout(WAIT_TIMEOUT):
            while "\n\n" not in self._text:
                self._text += (await self._connection.receive()).decode()
        one, _, self._text = self._text.partition("\n\n")
        fields = dict(line.split(": ", 1) for line in one.splitlines())
        self.id = fields.get("id", self.id)
        return fields["event"], json.loads(fields["data"])

    async def wait_closed(self) -> None:
        """Return when the stream has ended."""
        async with asyncio.timeout(WAIT_TIMEOUT):
            await self._connection.as_response()


class EventsRig:
    def __init__(self) -> None:
        self.events = EventStream()
        self.metrics = ServiceMetrics()
        self.service = make_service(FakeBackend())[0]
        self.recorder = TrafficSampler(self.service, self.metrics, iter(range(1, 1000)).__next__)
        self.app: Quart = create_admin(self.service, self.metrics, self.events, None, recorder=self.recorder)

    @asynccontextmanager
    async def subscribe(self, query: str = "", last: str = "") -> AsyncIterator[EventClient]:
        headers = {"Last-Event-ID": last} if last else {}
        async with self.app.test_client().request(f"/lb/events{query}", headers=headers) as connection:
            await connection.send_complete()
            yield EventClient(connection)
            await connection.disconnect()

    def publish(self, *names: str) -> None:
        for name in names:
            self.events.publish({"event": name})


async def test_sends_state_before_events() -> None:
    rig = EventsRig()
    rig.publish("starting", "up")
    async with rig.subscribe() as client:
        name, state = await client.next()
        assert (name, state["desired"]) == ("fleet", 0)
        assert client.id == rig.events.format_id(2)
        rig.publish("missed")
        assert (await client.next())[0] == "missed"
        assert client.id == rig.events.format_id(3)


async def test_sends_recent_events_before_state() -> None:
    rig = EventsRig()
    rig.publish("starting", "up", "missed")
    async with rig.subscribe("?recent=2") as client:
        assert [(await client.next())[0] for _ in range(3)] == ["up", "missed", "fleet"]
        assert client.id == rig.events.format_id(3)


async def test_resumes_from_last_event_id() -> None:
    rig = EventsRig()
    rig.publish("starting", "up", "missed")
    async with rig.subscribe("?recent=3", rig.events.format_id(1)) as client:
        assert [(await client.next())[0] for _ in range(2)] == ["up", "missed"]
        rig.publish("down")
        assert (await client.next())[0] == "down"
    async with rig.subscribe(last=client.id) as client:
        rig.publish("starting")
        assert (await client.next())[0] == "starting"
    async with rig.subscribe(last="00000000-2") as client:
        assert (await client.next())[0] == "fleet", "the id is of another run"


async def test_traffic_stream_starts_with_history() -> None:
    rig = EventsRig()
    rig.recorder.sample()
    rig.metrics.record_request("a", 200, 0.003)
    rig.recorder.sample()
    async with rig.subscribe("?traffic=true") as client:
        assert (await client.next())[0] == "fleet"
        name, history = await client.next()
        assert (name, history["count"], len(history["whole"])) == ("history", 2, 2)
        rig.metrics.record_request("a", 500, 0.003)
        rig.recorder.sample()
        name, traffic = await client.next()
        assert (name, traffic["count"]) == ("traffic", 3)
        assert traffic["replicas"]["a"] == [0, 1.0, 0.5, 3.75, 4.98], "one error in two seconds"
        assert traffic["pause_left"] == 0
    assert rig.recorder.listener_count == 0
    rig.recorder.sample()


async def test_samples_carry_their_time(monkeypatch):
    rig = EventsRig()

    def sample_at(time):
        monkeypatch.setattr(traffic_sampler, "wall_time", lambda: time)
        rig.recorder.sample()

    for time in (1000.0, 1001.0, 1067.0):
        sample_at(time)

    async with rig.subscribe("?traffic=true") as client:
        await client.next()
        assert (await client.next())[1]["times"] == [1000.0, 1001.0, 1067.0]

        sample_at(1070.5)
        assert (await client.next())[1]["time"] == 1070.5

    rig.recorder.clear()
    history = rig.recorder.build_history_event()
    assert (history["times"], len(history["whole"])) == ([1070.5], 1)


async def test_stream_that_misses_a_sample_gets_the_history_again():
    rig = EventsRig()
    async with rig.subscribe("?traffic=true") as client:
        await client.next()
        await client.next()

        rig.recorder.sample()
        assert (await client.next())[0] == "traffic"

        rig.recorder.sample()
        rig.recorder.sample()
        events = [await client.next() for _ in range(2)]
        assert [(name, data["count"]) for name, data in events] == [("traffic", 2), ("history", 3)]


@pytest.mark.virtual_time
async def test_slow_event_loop_is_sampled_after_each_of_its_iterations(monkeypatch):
    sleep = asyncio.sleep
    rig = EventsRig()
    monkeypatch.setattr(asyncio, "sleep", lambda _: sleep(3))

    sampling = asyncio.create_task(traffic_sampler.run_samplers(lambda: [rig.recorder], rig.metrics.counters))
    await sleep(10)
    sampling.cancel()
    await asyncio.wait({sampling})

    assert rig.recorder.rates.count == 3


async def test_shutdown_closes_stream() -> None:
    rig = EventsRig()
    async with rig.subscribe("?traffic=true") as client:
        await client.next()
        await client.next()
        rig.publish("draining")
        rig.events.close()
        assert (await client.next())[0] == "draining"
        await client.wait_closed()
    assert rig.recorder.listener_count == 0


@pytest.mark.parametrize("query", ["?recent=1001", "?recent=-1", "?recent=x", "?traffic=perhaps", "?x=1"])
async def test_rejects_invalid_query(query: str) -> None:
    response = await EventsRig().app.test_client().get(f"/lb/events{query}")
    assert response.status_code == 400
    assert (await response.get_json())["status"] == "failure"
