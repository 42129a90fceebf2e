"""What a new volume gets from real containers, also if the copy is interrupted."""

import tarfile
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import PurePath
from typing import Any
from unittest import mock

import pytest
from aiodocker import Docker
from aiodocker.containers import DockerContainer

from loadbalancer.backends.docker.client import connect, remove_container
from loadbalancer.backends.docker.containers.config import LABEL_FLEET, LABEL_HOSTNAME, LABEL_NUMBER
from loadbalancer.backends.docker.volumes import seeding
from loadbalancer.backends.docker.volumes.directories import open_volume
from loadbalancer.backends.docker.volumes.named import create_volume, remove_volume
from loadbalancer.backends.docker.volumes.seeding import DockerVolumeSeeder
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from tests.support.docker.user_project import BASE_IMAGE
from tests.support.file_trees import Entry, Tree, make_tree, pack_tree, read_tree

OLD_VERSION = ServiceVersion(spec=ServiceSpec(image=BASE_IMAGE), image_id=BASE_IMAGE)


class Killed(BaseException):
    """Stands for the death of the load balancer, after which it cleans nothing up."""


class Replicas:
    """The containers of a fleet without a load balancer, and the new volume `volume`."""

    def __init__(self, docker: Docker, fleet: str) -> None:
        self.docker = docker
        self.fleet = fleet
        self.volume = f"{fleet}-data"
        self.seeder = DockerVolumeSeeder(docker, fleet)
        self.containers: list[DockerContainer] = []

    async def add(self, tree: Tree | None = None, root: str = "data") -> DockerContainer:
        number = str(len(self.containers) + 1)
        config: dict[str, Any] = {
            "Image": BASE_IMAGE,
            "Cmd": ["sleep", "600"],
            "StopSignal": "SIGKILL",
            "Labels": {LABEL_FLEET: self.fleet, LABEL_HOSTNAME: f"web-{number}", LABEL_NUMBER: number},
            "HostConfig": {"NetworkMode": "none"},
        }
        container = await self.docker.containers.run(config)
        self.containers.append(container)
        if tree:
            await container.put_archive("/", pack_tree(tree, root))  # type: ignore[no-untyped-call]
        return container

    def make_spec(self, target: str = "/data") -> ServiceSpec:
        return ServiceSpec(image=BASE_IMAGE, volumes=(f"{self.volume}:{target}",))

    async def seed(self, target: str = "/data") -> list[str]:
        return [kept.copy for kept in await self.seeder.seed(self.make_spec(target), nullcontext)]

    async def interrupt(self, error: BaseException) -> None:
        """Fail once the volume exists, and has a file that is cut off."""

        async def copy(*_: object) -> None:
            await self.write(self.volume, make_files(first="o"))
            raise error

        with mock.patch.object(seeding, "merge_directories", copy), pytest.raises(type(error)):
            await self.seed()

    async def write(self, volume: str, tree: Tree) -> None:
        async with open_volume(self.docker, volume, BASE_IMAGE) as directory:
            container = self.docker.containers.container(directory.container_id)
            await container.put_archive(str(directory.path.parent), pack_tree(tree, directory.path.name))  # type: ignore[no-untyped-call]

    async def read(self, volume: str = "") -> Tree:
        async with open_volume(self.docker, volume or self.volume, BASE_IMAGE) as directory:
            container = self.docker.containers.container(directory.container_id)
            return read_tree(await container.get_archive(str(directory.path)))

    async def list_volumes(self) -> list[str]:
        listed = await self.docker.volumes.list(filters={"name": [self.volume]})  # type: ignore[no-untyped-call]
        return sorted(volume["Name"] for volume in listed["Volumes"] or ())

    async def count_running(self) -> int:
        return len(await self.docker.containers.list(filters={"label": [f"{LABEL_FLEET}={self.fleet}"]}))


@pytest.fixture
async def replicas(fleet: str) -> AsyncIterator[Replicas]:
    async with connect() as docker:
        replicas = Replicas(docker, fleet)
        yield replicas

        for container in replicas.containers:
            await remove_container(docker, container.id)
        for volume in await replicas.list_volumes():
            await remove_volume(docker, volume)


def make_files(**contents: str) -> Tree:
    files = {name: Entry(tarfile.REGTYPE, text.encode()) for name, text in contents.items()}
    return {".": Entry(tarfile.DIRTYPE, mode=0o755), **files}


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(10))
async def test_volume_gets_the_same_tree(replicas: Replicas, seed: int) -> None:
    tree = make_tree(seed)
    await replicas.add(tree)
    await replicas.add(tree)

    assert await replicas.seed() == []
    assert await replicas.read() == tree
    assert await replicas.count_running() == 0
    assert await replicas.seeder.list_seeded_volumes(OLD_VERSION) == [f"{replicas.volume}:/data"]


async def test_replica_is_merged_as_a_whole_or_kept_apart(replicas: Replicas) -> None:
    await replicas.add()
    crashed = await replicas.add(make_files(shared="other", journal="of the other"))
    await crashed.kill()
    await replicas.add(make_files(shared="same", first="1"))
    await replicas.add(make_files(shared="same", second="2"))

    (planned,) = await replicas.seeder.list_volumes_to_seed(replicas.make_spec(), compare=True)
    assert planned.conflicts == {"web-2": PurePath("/data/shared")}

    (kept,) = await replicas.seed()
    assert await replicas.read() == make_files(shared="same", first="1", second="2")
    assert await replicas.read(kept) == make_files(shared="other", journal="of the other")


@pytest.mark.long
async def test_edit_of_a_file_of_the_image_wins_even_behind_a_link(replicas: Replicas) -> None:
    link = {"link": Entry(tarfile.SYMTYPE, b"etc", 0o777)}
    await replicas.add(link, "")
    await replicas.add(link | {"etc/skel/.profile": Entry(tarfile.REGTYPE, b"edited")}, "")

    assert await replicas.seed("/link/skel") == []
    tree = await replicas.read()
    assert tree[".profile"].contents == b"edited"
    assert ".bashrc" in tree


@pytest.mark.long
async def test_directory_is_copied_only_if_the_program_has_changed_it(replicas: Replicas) -> None:
    tree = {".": Entry(tarfile.DIRTYPE, mode=0o700, owner=1234)}
    await replicas.add(tree)

    for target in ("/etc/skel", "/etc/passwd"):
        await replicas.seed(target)
    assert (await replicas.list_volumes(), await replicas.count_running()) == ([], 1)

    await replicas.seed()
    assert await replicas.read() == tree


@pytest.mark.parametrize("error", [Killed(), pytest.param(BackendError("full"), marks=pytest.mark.long)])
async def test_interrupted_copy_is_undone_and_the_same_container_runs_again(
    replicas: Replicas, error: BaseException
) -> None:
    await replicas.add(make_files(first="one"))
    await replicas.interrupt(error)

    if isinstance(error, Killed):
        await replicas.seeder.recover()
    assert (await replicas.list_volumes(), await replicas.count_running()) == ([], 1)


async def test_nothing_stops_if_the_response_to_the_marker_is_lost(replicas: Replicas) -> None:
    container = await replicas.add(make_files(first="one"))
    before = (await container.show())["State"]

    async def create(*arguments: Any) -> None:
        await create_volume(*arguments)
        raise BackendError("timed out")

    with mock.patch.object(seeding, "create_volume", create), pytest.raises(BackendError):
        await replicas.seed()

    assert (await container.show())["State"] == before
    assert await replicas.list_volumes() == []


async def test_free_path_is_attached_unless_the_user_differs(replicas: Replicas) -> None:
    await replicas.add()
    other_user = replicas.make_spec().model_copy(update={"user": "1234"})
    assert await replicas.seeder.list_volumes_to_seed(other_user) == []

    await replicas.seed()
    assert await replicas.seeder.list_seeded_volumes(OLD_VERSION) == [f"{replicas.volume}:/data"]
    assert (await replicas.seeder.list_seedings())[replicas.volume].was_empty


async def test_interrupted_copy_keeps_what_it_has_of_a_removed_replica(replicas: Replicas) -> None:
    first = await replicas.add(make_files(first="one"))
    await replicas.add(make_files(second="two"))
    await replicas.interrupt(Killed())
    await first.delete(force=True)

    await replicas.seeder.recover()
    assert await replicas.read() == make_files(first="o", second="two")


@pytest.mark.sampled
@pytest.mark.parametrize("stage", ["partly filled", "not created", "replica runs"])
async def test_marker_of_release_1_4_0_is_resolved(replicas: Replicas, stage: str) -> None:
    docker, volume = replicas.docker, replicas.volume
    copy = f"{volume}-web-1-0a1b2c3d"
    await replicas.write(copy, make_files(first="one"))
    owner = {"loadbalancer.seeded.fleet": replicas.fleet}
    marker = {"loadbalancer.seeded.unfinished": volume, "loadbalancer.seeded.first-copies": copy}
    await create_volume(docker, f"{volume}-unfinished-4e5f6a7b", owner | marker)

    if stage != "not created":
        record = {"loadbalancer.seeded.target": "/data", "loadbalancer.seeded.time": "1.5"}
        await create_volume(docker, volume, owner | record)
        await replicas.write(volume, make_files(first="o", later="upload"))
    if stage == "replica runs":
        await replicas.add(make_files(first="one", later="upload"))

    failed = ServiceVersion(number=2, spec=replicas.make_spec())
    await replicas.seeder.recover(mock.AsyncMock(return_value=[OLD_VERSION, failed]))

    if stage == "replica runs":
        assert (await replicas.list_volumes(), await replicas.count_running()) == ([copy], 1)
        return

    assert await replicas.seeder.list_seeded_volumes(OLD_VERSION) == [f"{volume}:/data"]
    assert await replicas.read() == make_files(first="one")
    if stage == "partly filled":
        (unfinished,) = set(await replicas.list_volumes()) - {volume, copy}
        assert await replicas.read(unfinished) == make_files(first="o", later="upload")
