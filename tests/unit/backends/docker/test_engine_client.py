"""The client of the Docker Engine."""

from pathlib import Path

import aiohttp

from loadbalancer.backends.docker.client import EngineClient


async def test_has_no_connection_limit(tmp_path: Path) -> None:
    """The client sets a private attribute of aiohttp, which a new version could ignore without an error."""
    client = EngineClient(f"unix://{tmp_path}/docker.sock", aiohttp.ClientTimeout())
    try:
        assert client.connector.limit == 0
    finally:
        await client.close()
