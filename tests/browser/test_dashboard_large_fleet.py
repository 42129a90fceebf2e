"""The dashboard with 100 replicas: a real admin server in front of fake replicas.

Starting 100 processes would take longer than all other browser tests.
"""

import asyncio
import random
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

import pytest
import pytest_asyncio
from playwright.async_api import Page, expect

from loadbalancer.admin.server import create_internal_server
from loadbalancer.config.settings import Settings
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.rules.timing import PoolTiming
from loadbalancer.platform.service.builder import build_service
from loadbalancer.platform.service.event_recorder import EventRecorder
from loadbalancer.platform.status.traffic_sampler import TrafficSampler, run_samplers
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.admin.rig import create_admin
from tests.support.browser.pages import in_order
from tests.support.fleet.fakes import FakeBackend, make_options

pytestmark = pytest.mark.asyncio(loop_scope="session")

REPLICA_COUNT = 100
MAX_BUSY_FRACTION = 0.25
"""The part of the time that the page may spend on scripts and layouts; about 0.03 was measured."""


@dataclass
class LargeFleet:
    port: int
    fleet: ReplicaPool
    backend: FakeBackend


async def _generate_traffic(fleet: ReplicaPool, metrics: ServiceMetrics) -> None:
    """Count requests of all replicas, so that each row changes each second."""
    rng = random.Random(1)
    while True:
        for hostname in fleet.replica_set.count_in_flight():
            metrics.record_request(hostname, rng.choice((200, 200, 200, 503)), rng.expovariate(50))
        await asyncio.sleep(0.1)


@pytest_asyncio.fixture(loop_scope="session")
async def crowd(chromium: str) -> AsyncIterator[LargeFleet]:
    backend, events, metrics = FakeBackend(), EventStream(), ServiceMetrics()
    service = build_service(
        backend,
        backend,
        EventRecorder(events, metrics),
        make_options(
            PoolOptions(
                snapshot_maker("consistent-hash", "default", 1.25, random.Random(1)),
                replicas=REPLICA_COUNT,
                capacity=REPLICA_COUNT,
                timing=PoolTiming(interval=5.0),
            )
        ),
    )
    recorder = TrafficSampler(service, metrics)
    admin = create_admin(service, metrics, events, None, recorder=recorder)
    listener, stop = socket.create_server(("127.0.0.1", 0)), asyncio.Event()
    port = listener.getsockname()[1]
    server = create_internal_server(Settings.model_validate({}), admin, listener, stop.wait, "admin server")
    server.start()
    tasks = [
        asyncio.ensure_future(run_samplers(lambda: [recorder], metrics.counters)),
        asyncio.ensure_future(_generate_traffic(service.pool, metrics)),
    ]
    await service.open()
    yield LargeFleet(port, service.pool, backend)
    events.close()
    stop.set()
    await service.close()
    await server.stop()
    for task in tasks:
        task.cancel()
    for task in tasks:
        with suppress(asyncio.CancelledError):
            await task


async def test_renders_100_replicas_within_cpu_budget(crowd: LargeFleet, page: Page) -> None:
    await page.goto(f"http://127.0.0.1:{crowd.port}/lb/")
    await expect(page.locator("#rows tr")).to_have_count(REPLICA_COUNT)
    await expect(page.locator("#verdict-text")).to_have_text(in_order(100, 100))
    await expect(page.locator("#ring-picture path").first).to_be_attached()
    rate = page.locator('tr[data-hostname="Server-100"] td.rate')
    await expect(rate).not_to_have_text("0")

    # The playground's lanes scroll, so that its controls and its figures stay together.
    await expect(page.locator("#lanes > li")).to_have_count(REPLICA_COUNT)
    await page.locator("[data-lane=Server-50] [data-fault=crash]").focus()
    await expect(page.locator("#playground")).to_be_in_viewport(ratio=1)

    chromium = await page.context.new_cdp_session(page)
    await chromium.send("Performance.enable", {"timeDomain": "threadTicks"})

    async def busy() -> tuple[float, float]:
        metrics = (await chromium.send("Performance.getMetrics"))["metrics"]
        values = {metric["name"]: metric["value"] for metric in metrics}
        return values["Timestamp"], values["ScriptDuration"] + values["LayoutDuration"]

    started_at, before = await busy()
    await asyncio.sleep(1.5)
    ended, after = await busy()
    assert (after - before) / (ended - started_at) < MAX_BUSY_FRACTION

    victim = next(iter(crowd.backend.engine.running.values()))
    crowd.backend.engine.terminate(victim, "killed by a test")
    down = page.locator(
        "#journal li.bad[data-event=down]", has_text=in_order(victim.name, "killed by a test")
    )
    await expect(down).to_be_visible()
