"""`destroy` finds the parts of a fleet on a busy engine too."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from loadbalancer.backends.docker import engine_api, removal
from loadbalancer.backends.docker.client import CALL_TIMEOUT_SECONDS


@pytest.mark.virtual_time
async def test_list_of_images_may_take_longer_than_other_calls(monkeypatch, tmp_path):
    async def list_images(*_, **__):
        await asyncio.sleep(2 * CALL_TIMEOUT_SECONDS)
        return [{"RepoTags": ["loadbalancer-built:shop-0123456789ab"]}]

    lock = AsyncMock(**{"get_holder.return_value": None})
    monkeypatch.setattr(removal, "open_volume_lock", AsyncMock(return_value=(lock, None)))
    monkeypatch.setattr(removal, "connect", nullcontext)
    monkeypatch.setattr(engine_api, "list_images", list_images)
    for name in ("list_containers", "list_networks", "list_volumes"):
        monkeypatch.setattr(engine_api, name, AsyncMock(return_value=[]))

    async with removal.find_docker_parts(tmp_path, "shop", 0) as parts:
        assert [part.description for part in parts] == ["image tag loadbalancer-built:shop-0123456789ab"]
