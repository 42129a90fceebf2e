"""The client of the Docker Engine."""

from pathlib import Path
from unittest import mock

import aiohttp

from loadbalancer.backends.docker.client import EngineClient
from loadbalancer.backends.docker.images.resolver import retain_images


async def test_has_no_connection_limit(tmp_path: Path) -> None:
    """The client sets a private attribute of aiohttp, which a new version could ignore without an error."""
    client = EngineClient(f"unix://{tmp_path}/docker.sock", aiohttp.ClientTimeout())
    try:
        assert client.connector.limit == 0
    finally:
        await client.close()


async def test_finds_its_tags_under_the_names_that_podman_gives_them() -> None:
    name = "loadbalancer-kept:shop-0123456789ab"
    docker = mock.AsyncMock()
    docker.images.list.return_value = [{"RepoTags": [f"docker.io/library/{name}"]}]
    await retain_images(docker, "shop", ())
    docker.images.delete.assert_called_with(name)
