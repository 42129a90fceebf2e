"""Creates, finds and removes named volumes. All functions may raise `BackendError`.

A volume has an owner instead of a project prefix in its name, because adding a prefix would detach every
existing volume.
"""

from collections.abc import Mapping

from aiodocker import Docker

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.client import engine_call, ignore_not_found, remove_container
from loadbalancer.backends.docker.engine_types import VolumeDetails
from loadbalancer.backends.docker.images.files import LABEL_COPY
from loadbalancer.errors import BackendError


async def volume_exists(docker: Docker, name: str) -> bool:
    async with engine_call(f"find the volume {name}"):
        with ignore_not_found():
            await engine_api.inspect_volume(docker, name)
            return True
    return False


async def list_volumes(docker: Docker, label: str, value: str) -> list[VolumeDetails]:
    """Return the inspect data of the volumes whose `label` has this value."""
    filters = {"label": [f"{label}={value}"]}
    async with engine_call("list the volumes"):
        return await engine_api.list_volumes(docker, filters=filters)


async def create_volume(
    docker: Docker, name: str, labels: Mapping[str, str] | None = None, *, exist_ok: bool = False
) -> None:
    # The engine would accept the name of an existing volume, whose files a copy would then overwrite.
    if not exist_ok and await volume_exists(docker, name):
        message = f"the volume {name} already exists; remove it, or choose another name in `volume`"
        raise BackendError(message, code=ErrorCode.VOLUME_IN_USE)

    async with engine_call(f"create the volume {name}"):
        await engine_api.create_volume(docker, {"Name": name, "Labels": dict(labels or {})})


async def remove_volume(docker: Docker, name: str) -> None:
    """Remove a volume if it exists, together with the containers that an interrupted copy has left on it."""
    async with engine_call(f"remove the volume {name}"):
        filters = {"label": [f"{LABEL_COPY}={name}"]}
        for container in await engine_api.list_containers(docker, all=True, filters=filters):
            await remove_container(docker, container["Id"])

        with ignore_not_found():
            await engine_api.remove_volume(docker, name)
