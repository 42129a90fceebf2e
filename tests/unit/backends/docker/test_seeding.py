"""Volumes that the running version does not name, in a backup and after an interrupted copy."""

from collections.abc import AsyncIterator
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
from aiodocker import Docker

from loadbalancer.artifacts.backup.format import ExternalData, Seeding
from loadbalancer.backends.docker.backup_driver import DockerBackupDriver, EngineBackupDriver
from loadbalancer.backends.docker.client import connect
from loadbalancer.backends.docker.volumes.anonymous import AnonymousVolumes
from loadbalancer.backends.docker.volumes.compose_names import ComposeVolumeResolver
from loadbalancer.backends.docker.volumes.seeding import DockerVolumeSeeder
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.migrations.volumes import group_first_copies
from loadbalancer.platform.backup.inventory import list_data, list_detached_volumes
from tests.support.fake_engine import FakeEngine

VERSION = ServiceVersion(number=1, spec=ServiceSpec(image="shop"))


@pytest.fixture
async def docker(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Docker]:
    # `tmp_path` may be too long for a socket.
    with TemporaryDirectory() as folder, FakeEngine(Path(folder)) as engine:
        monkeypatch.setenv("DOCKER_HOST", f"unix://{engine.path}")
        async with connect() as client:
            yield client


async def test_backup_has_the_seeded_volume_with_its_record(docker: Docker) -> None:
    seeder = DockerVolumeSeeder(docker, "shop")
    seeding = Seeding(target="/data", time=1.5)
    await seeder.restore_seeding("rows", seeding)
    assert await seeder.list_seeded_volumes(VERSION) == ["rows:/data"]

    backend = mock.Mock(backup_driver=lambda: EngineBackupDriver(docker), volume_seeder=lambda: seeder)
    data = await list_data(backend, mock.Mock(versions=[VERSION], serving_versions={1}))
    assert data == [ExternalData(kind="volume", name="rows", location="rows", seeding=seeding)]


async def test_backup_has_the_volume_that_a_rollback_has_detached(docker: Docker) -> None:
    await docker.volumes.create({"Name": "rows"})  # type: ignore[no-untyped-call]
    spec = ServiceSpec(image="shop", volumes=("rows:/data", "deleted:/old", "/srv:/srv"))
    versions = [VERSION, ServiceVersion(number=2, spec=spec)]
    driver = DockerBackupDriver(
        docker,
        ComposeVolumeResolver(docker, "shop", ""),
        AnonymousVolumes(docker, "shop", {}),
        in_container=False,
    )
    backend = mock.Mock(backup_driver=lambda: driver, volume_seeder=lambda: None)

    detached = await list_detached_volumes(backend, mock.Mock(versions=versions, serving_versions={1}))
    assert detached == [ExternalData(kind="volume", name="rows", location="rows")]
    assert not await list_detached_volumes(backend, mock.Mock(versions=versions, serving_versions={2}))


def test_first_copies_go_to_their_own_volume() -> None:
    copies = ["shop-web-1-0a1b2c3d", "shop-web-web-2-4e5f6a7b"]
    groups = group_first_copies(["shop", "shop-web"], copies)
    assert groups == {"shop": {"web-1": copies[0]}, "shop-web": {"web-2": copies[1]}}
