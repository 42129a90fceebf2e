"""What an entry point generates again is no data, unless the container may have had some before."""

import asyncio
import math
from pathlib import PurePath
from unittest import mock

import pytest

from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker.volumes import startup
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules, WrittenFile

pytestmark = pytest.mark.virtual_time

DATA = ContainerData("", [WrittenFile(PurePath("/app/orders.json"), FileKind.UNKNOWN, None)])
NO_DATA = ContainerData("")


@pytest.mark.parametrize(
    ("data", "seconds", "counts_as_new"),
    [
        (NO_DATA, 1, True),
        (DATA, 1, False),
        (ContainerData("", problem="gone"), 1, False),
        (NO_DATA, 25, False),
    ],
)
async def test_restart_begins_a_new_startup_only_if_a_quick_look_finds_no_data(
    monkeypatch, data, seconds, counts_as_new
):
    ready_times = []

    async def inspect_container(*_, ready_at, **__):
        ready_times.append(ready_at)
        await asyncio.sleep(seconds)
        return data

    monkeypatch.setattr(startup, "inspect_container", inspect_container)
    tracker, clock = startup.StartupTracker(), asyncio.get_running_loop().time

    began_at = clock()
    await tracker.begin_again(None, "id")
    assert clock() - began_at == pytest.approx(min(seconds, startup.RESTART_DELAY_SECONDS))

    await tracker.inspect(None, "id", "shop-1", ContainerRules())
    assert (ready_times[-1] == math.inf) == counts_as_new


@pytest.mark.parametrize("data", [NO_DATA, DATA])
async def test_slow_inspection_still_serves_a_failed_start_but_not_a_later_crash(monkeypatch, data):
    async def inspect_container(*_, **__):
        await asyncio.sleep(25)
        return data

    monkeypatch.setattr(startup, "inspect_container", inspect_container)
    tracker = startup.StartupTracker()
    await tracker.begin_again(None, "id")
    assert await tracker.was_empty("id") == (data is NO_DATA)

    tracker.record_ready(None, "id")
    assert not await tracker.was_empty("id")


@pytest.mark.parametrize(("ids", "seconds"), [("aa", 2), ("ab", 1)])
async def test_inspections_of_one_container_do_not_overlap(monkeypatch, ids, seconds):
    async def inspect_container(*_, **__):
        await asyncio.sleep(1)
        return NO_DATA

    monkeypatch.setattr(startup, "inspect_container", inspect_container)
    tracker, clock = startup.StartupTracker(), asyncio.get_running_loop().time

    began_at = clock()
    await asyncio.gather(*(tracker.inspect(None, id, "", ContainerRules()) for id in ids))
    assert clock() - began_at == pytest.approx(seconds)


async def test_container_that_has_had_data_never_counts_as_new_again(monkeypatch):
    results, ready_times = iter([DATA, NO_DATA, NO_DATA]), []

    async def inspect_container(*_, ready_at, **__):
        ready_times.append(ready_at)
        return next(results)

    monkeypatch.setattr(startup, "inspect_container", inspect_container)
    tracker = startup.StartupTracker()
    await tracker.inspect(None, "id", "shop-1", ContainerRules())

    await tracker.begin_again(None, "id")
    await tracker.inspect(None, "id", "shop-1", ContainerRules())
    assert ready_times == [None, None]


@pytest.mark.parametrize("is_new", [True, False])
async def test_only_a_new_container_gets_a_marker(monkeypatch, is_new):
    write_marker = mock.AsyncMock()
    monkeypatch.setattr(startup, "write_marker", write_marker)
    tracker = startup.StartupTracker()
    if is_new:
        tracker.begin("id")

    tracker.record_ready(None, "id")
    tracker.record_ready(None, "id")
    await tracker.close()
    assert write_marker.await_count == is_new
