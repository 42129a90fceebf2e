"""Runs the data tool of a backup in a container that has the volumes mounted."""

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import aiohttp
from aiodocker import Docker
from aiodocker.containers import DockerContainer
from aiodocker.stream import Stream

from loadbalancer.artifacts.backup.data_stream import TOOL_ARGUMENTS, DataTool
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import (
    CALL_TIMEOUT_SECONDS,
    engine_call,
    ignore_not_found,
    remove_container,
)
from loadbalancer.backends.docker.engine_types import ContainerRequest
from loadbalancer.backends.docker.images.resolver import resolve_image
from loadbalancer.backends.docker.volumes.named import volume_exists
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError
from loadbalancer.util.clock_and_random import wall_time

PYTHON_IMAGE = "python:3.15-slim"
"""The tool's image, unless the load balancer runs in a container. A service's image may lack any program."""

LABEL_DATA_TOOL = "loadbalancer.data-tool"

EXIT_TIMEOUT_SECONDS = 600.0
"""How long the tool may take to remove the files of an abandoned restore."""

ABANDONED_AFTER_SECONDS = 2 * CALL_TIMEOUT_SECONDS
"""No load balancer takes longer than this from the creation of the tool's container to its start."""

_CLOSED_ERRORS = (OSError, aiohttp.ClientError, AssertionError, RuntimeError)
"""What aiodocker raises for a stream that either side has closed."""


class _AttachedStreams:
    """Implements `ToolStreams` for a container."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    async def read(self) -> bytes:
        with suppress(*_CLOSED_ERRORS):
            while (message := await self._stream.read_out()) is not None:
                if message.data:
                    return message.data
        return b""

    async def write(self, data: bytes) -> None:
        with suppress(*_CLOSED_ERRORS):
            await self._stream.write_in(data)


@asynccontextmanager
async def run_container_tool(
    docker: Docker, volumes: Sequence[str], own_image: str
) -> AsyncIterator[DataTool]:
    """Run the data tool on volumes. Those that do not exist are created, and stay only if the tool commits.

    Args:
        own_image: The image of the load balancer's container, or an empty string if it runs in none.
    """
    image, python = own_image, sys.executable
    if not own_image:
        image, python = await _find_python_image(docker), "python"

    paths = {volume: f"/volumes/{number}" for number, volume in enumerate(volumes)}
    created = [volume for volume in volumes if not await volume_exists(docker, volume)]
    config: ContainerRequest = {
        "Image": image,
        "Entrypoint": [python, *TOOL_ARGUMENTS],
        "User": "0",
        "Labels": {LABEL_DATA_TOOL: ""},
        "Healthcheck": {"Test": ["NONE"]},
        # The input ends with the connection. The container thus goes away even if this process is killed.
        "OpenStdin": True,
        "StdinOnce": True,
        "HostConfig": {
            "AutoRemove": True,
            "NetworkMode": "none",
            "LogConfig": {"Type": "none", "Config": {}},
            "Binds": [f"{volume}:{path}" for volume, path in paths.items()],
        },
    }
    await _remove_abandoned(docker)
    async with engine_call("create the container that copies the volumes"):
        container = await engine_api.create_container(docker, config)

    stream = container.attach(stdin=True, stdout=True)
    tool = DataTool(_AttachedStreams(stream), paths, are_mounts=True)

    async def remove_created() -> None:
        if not tool.has_committed:
            await _remove_volumes(docker, created)

    async with AsyncExitStack() as stack:
        stack.push_async_callback(remove_created)
        stack.push_async_callback(remove_container, docker, container.id)
        stack.push_async_callback(_end_input, tool, container, stream)
        async with engine_call("start the container that copies the volumes"):
            await stream.__aenter__()
            await container.start()
        yield tool

    # A container that was too young at the start may be old enough now.
    with suppress(BackendError):
        await _remove_abandoned(docker)


async def _find_python_image(docker: Docker) -> str:
    try:
        return (await resolve_image(docker, ServiceSpec(image=PYTHON_IMAGE))).id
    except BackendError as error:
        raise BackendError(
            f"copying volumes needs the image {PYTHON_IMAGE}; pull or load it on the server ({error})",
            code=error.code,
        ) from None


async def _remove_abandoned(docker: Docker) -> None:
    """Remove the containers that a killed load balancer has created but not started."""
    filters = {"label": [LABEL_DATA_TOOL], "status": ["created"]}
    async with engine_call("list the containers that copy volumes"):
        containers = await engine_api.list_containers(docker, all=True, filters=filters)

    for container in containers:
        if container["Created"] < wall_time() - ABANDONED_AFTER_SECONDS:
            await remove_container(docker, container["Id"])


async def _end_input(tool: DataTool, container: DockerContainer, stream: Stream) -> None:
    """Make the tool clean up, and wait for that."""
    with suppress(*_CLOSED_ERRORS):
        await stream.close()
    if not tool.needs_cleanup:
        return

    async with engine_call("wait for the container that copies the volumes", timeout=EXIT_TIMEOUT_SECONDS):
        with ignore_not_found():
            await container.wait()


async def _remove_volumes(docker: Docker, names: Sequence[str]) -> None:
    for name in names:
        with suppress(BackendError):  # A container has begun to use it.
            async with engine_call(f"remove the volume '{name}'"):
                await engine_api.remove_volume(docker, name)
