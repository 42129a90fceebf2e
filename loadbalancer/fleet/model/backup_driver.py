"""The interface through which a backup reaches the images and volumes of a backend."""

import os
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.data_stream import DataTool, run_local_tool
from loadbalancer.artifacts.backup.format import ExternalData
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BadRequestError


class DataLookup(NamedTuple):
    """Where this server expects some data.

    Args:
        exists: None if the load balancer cannot look there.
        node: The Swarm node that has the data. One data tool reaches the data of only one node.
        problem: Why the load balancer cannot look there, and what to do.
    """

    location: str
    exists: bool | None
    node: str = ""
    problem: str = ""


class VolumeUser(NamedTuple):
    """A service, and the volumes that a restore gives it."""

    spec: ServiceSpec
    volumes: Sequence[str]


def look_up_path(path: str) -> DataLookup:
    try:
        os.stat(path)
    except FileNotFoundError:
        return DataLookup(path, exists=False)
    except OSError as error:
        return DataLookup(path, exists=None, problem=error.strerror or "")
    return DataLookup(path, exists=True)


class BackupDriver:
    """The driver of a backend without images and volumes. Methods of subclasses may raise `BackendError`."""

    async def needs_image(self, version: ServiceVersion) -> bool:
        """Return whether a backup must contain the image of a version.

        Raises:
            BackendError: It must, but the image is gone. The code is `IMAGE_NOT_FOUND`.
        """
        return False

    def export_image(self, image_id: str) -> AsyncGenerator[bytes]:
        """Yield an image in the format of `docker save`."""
        raise BadRequestError("process replicas have no image", code=ErrorCode.UNSUPPORTED_BY_BACKEND)

    async def list_data(self, spec: ServiceSpec) -> list[ExternalData]:
        """Return what the replicas of `spec` mount."""
        return []

    async def look_up(self, data: ExternalData) -> DataLookup:
        """Look for data that another server has listed. This changes nothing."""
        return look_up_path(data.location)

    async def is_in_use(self, location: str) -> bool:
        """Return whether a running container mounts the volume at `location`."""
        return False

    async def list_compose_projects(self) -> list[str]:
        """Return the Compose projects on the server, which a backup does not cover."""
        return []

    def run_data_tool(self, locations: Sequence[str]) -> AbstractAsyncContextManager[DataTool]:
        """Run the program that copies data, where it can reach the paths or volumes at `locations`."""
        return run_local_tool(locations)

    async def place_volumes(self, users: Sequence[VolumeUser]) -> dict[str, DataLookup]:
        """Choose a node for each volume that has none yet, if the backend has several. This changes nothing.

        Returns:
            What replaces the result of `look_up` for those volumes, by name.
        """
        return {}

    async def record_location(self, lookup: DataLookup) -> None:
        """Make the data tool and the replicas use a volume on the node of `lookup`."""

    async def prepare_start(self, version: ServiceVersion, data: Sequence[ExternalData]) -> None:
        """Recreate what the engine knew about a restored service, whose current version is `version`."""
