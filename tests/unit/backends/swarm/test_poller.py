"""The poll that all services of a Swarm share, in virtual time."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from loadbalancer.backends.swarm import poller
from loadbalancer.backends.swarm.poller import ClusterSnapshot, SwarmPoller


async def record_poll_times(
    monkeypatch: pytest.MonkeyPatch, services: int, first_duration: float
) -> list[float]:
    """Return when the tasks are listed during 30 s. The listeners then leave, and another 30 s pass."""
    times: list[float] = []

    async def list_tasks(**_: object) -> list[object]:
        times.append(asyncio.get_running_loop().time())
        await asyncio.sleep(first_duration if len(times) == 1 else 0)
        return []

    async def list_nothing(**_: object) -> list[object]:
        return []

    empty = SimpleNamespace(list=list_nothing)
    docker = SimpleNamespace(tasks=SimpleNamespace(list=list_tasks), nodes=empty, configs=empty)
    docker.version = list_nothing
    monkeypatch.setattr(poller, "connect", lambda: nullcontext(docker))

    shared = SwarmPoller()
    seen: list[list[ClusterSnapshot]] = [[] for _ in range(services)]
    for snapshots in seen:
        shared.subscribe(snapshots.append)
    await asyncio.sleep(29.9)
    for snapshots in seen:
        await shared.unsubscribe(snapshots.append)
    await asyncio.sleep(30)
    assert all(len(snapshots) >= len(times) - 1 for snapshots in seen)
    return times


@pytest.mark.parametrize("services", [1, 50])
@pytest.mark.virtual_time
async def test_polls_do_not_grow_with_services(monkeypatch: pytest.MonkeyPatch, services: int) -> None:
    assert len(await record_poll_times(monkeypatch, services, 0)) == 60


@pytest.mark.parametrize(("duration", "gap"), [(60, 13), (9, 12)])
@pytest.mark.virtual_time
async def test_slow_poll_delays_the_next_briefly(
    monkeypatch: pytest.MonkeyPatch, duration: int, gap: int
) -> None:
    first, second, *_ = await record_poll_times(monkeypatch, 1, duration)
    assert second - first == pytest.approx(gap, abs=0.01)
