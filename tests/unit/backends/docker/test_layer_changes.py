"""When a container's list of changes is used again, and when the engine is asked anew."""

import asyncio
from unittest import mock

import pytest

from loadbalancer.backends.docker.volumes import layer_changes
from loadbalancer.backends.docker.volumes.layer_changes import Changes, LayerChangeCache
from loadbalancer.backends.docker.volumes.writable_layer import ChangeKind

DATABASE = {"/rows.db": ChangeKind.ADDED}


async def test_second_call_waits_for_the_list_of_the_first() -> None:
    cache = LayerChangeCache()
    started, listed = asyncio.Event(), asyncio.Event()

    async def fetch() -> Changes:
        started.set()
        await listed.wait()
        return DATABASE

    first = asyncio.create_task(cache.get("web-1", 4096, fetch))
    await started.wait()
    asyncio.get_running_loop().call_soon(listed.set)

    assert await cache.get("web-1", 4096, mock.AsyncMock(return_value={})) == DATABASE
    assert await first == DATABASE


@pytest.mark.parametrize(("container", "size"), [("web-1", 8192), ("web-2", 4096)])
async def test_list_holds_only_for_its_container_and_size(container: str, size: int) -> None:
    cache = LayerChangeCache()
    fetch = mock.AsyncMock(side_effect=[{}, DATABASE])

    assert await cache.get("web-1", 4096, fetch) == {}
    assert await cache.get(container, size, fetch) == DATABASE


async def test_list_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_changes, "MAX_AGE_SECONDS", 0)
    cache = LayerChangeCache()
    fetch = mock.AsyncMock(side_effect=[{}, DATABASE])

    assert await cache.get("web-1", 4096, fetch) == {}
    assert await cache.get("web-1", 4096, fetch) == DATABASE


async def test_failure_is_not_remembered() -> None:
    cache = LayerChangeCache()
    fetch = mock.AsyncMock(side_effect=[TimeoutError, DATABASE])

    with pytest.raises(TimeoutError):
        await cache.get("web-1", 4096, fetch)
    assert await cache.get("web-1", 4096, fetch) == DATABASE
