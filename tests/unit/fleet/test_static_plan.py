"""The plan that a fleet publishes for its static files."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import IO, Any

import pytest

from loadbalancer.admin.endpoints.health import get_readiness
from loadbalancer.artifacts.static.manager import StaticCache
from loadbalancer.artifacts.static.store import StaticStore
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.platform.deploy.static_files import StaticFilePublisher
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.snapshot_publisher import SnapshotPublisher
from tests.support.fleet.fakes import FakeBackend, make_snapshot
from tests.support.folders import write_files
from tests.support.static_files import write_archive


class DiskImageBackend(FakeBackend):
    """A backend whose images have the file system of this machine."""

    async def copy_from_image(self, version: ServiceVersion, path: str, archive: IO[bytes]) -> str | None:
        return await asyncio.to_thread(write_archive, path, archive)


@pytest.mark.parametrize(
    ("fields", "configured_replicas", "needs_replicas"),
    [
        ({"has_web": False}, 0, False),
        ({"command": "serve"}, 0, True),
        ({"image": "shop:1"}, 0, False),
        ({"image": "shop:1"}, 2, True),
    ],
)
async def test_service_without_members_is_ready_only_if_it_needs_none(
    tmp_path: Path, fields: dict[str, Any], configured_replicas: int, needs_replicas: bool
) -> None:
    site = write_files(tmp_path / "dist", {"index.html": "home"})
    version = ServiceVersion(spec=ServiceSpec(static=(("", str(site)),), **fields))
    desired = DesiredService(members=(), current=version.number, applied_replicas=configured_replicas)
    publisher = SnapshotPublisher(make_snapshot([]), lambda: False)

    with closing(StaticCache(tmp_path / "cache")) as cache:
        files = StaticFilePublisher(DiskImageBackend(), publisher, cache, "shop")
        await files.prepare(version)
        files.apply_state(desired.copy_with([version]))
        await files.close()

    plan = publisher.snapshot.static
    assert plan is not None
    assert (plan.needs_replicas, get_readiness(publisher).is_ready) == (needs_replicas, not needs_replicas)

    assert plan.current is not None
    assert StaticStore(Path(plan.directory)).has(plan.current.key)
