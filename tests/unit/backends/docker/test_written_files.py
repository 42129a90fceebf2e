"""Which files of a container count as data, and what the plan advises for them."""

import io
import tarfile
from collections.abc import Mapping
from pathlib import PurePath
from unittest import mock

import pytest

from loadbalancer.api.plan import PlanNote
from loadbalancer.artifacts.folders.file_kinds import SQLITE_HEADER
from loadbalancer.backends.docker.volumes.writable_layer import ChangeKind
from loadbalancer.backends.docker.volumes.written_files import ContainerReader, WrittenContainerFiles
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules
from loadbalancer.platform.plan.container_notes import check_containers

IMAGE = (
    "/app/app.py",
    "/app/media/sample.png",
    "/data/.keep",
    "/etc/nginx/nginx.conf",
    "/var/lib/dpkg/status",
)

WRITTEN_AT = 100


class MemoryContainer(ContainerReader):
    """A container of `IMAGE`. A written path that ends with a slash is an empty directory."""

    def __init__(self, written: Mapping[str, bytes]) -> None:
        self._written = written

    async def list_changes(self) -> Mapping[str, ChangeKind]:
        existing = {path for file in map(PurePath, IMAGE) for path in (file, *file.parents)}
        return {
            str(path): ChangeKind.MODIFIED if path in existing else ChangeKind.ADDED
            for file in map(PurePath, self._written)
            for path in (file, *file.parents[:-1])
        }

    async def read_archive(self, path: PurePath, limit: int) -> bytes:
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for name, contents in sorted({**dict.fromkeys(IMAGE, b""), **self._written}.items()):
                if PurePath(name).is_relative_to(path):
                    member = tarfile.TarInfo(str(PurePath(name).relative_to(path.parent)))
                    member.type = tarfile.DIRTYPE if name.endswith("/") else tarfile.REGTYPE
                    member.size = len(contents)
                    member.mtime = WRITTEN_AT if name in self._written else 0
                    archive.addfile(member, io.BytesIO(contents))
        return buffer.getvalue()[:limit]


async def inspect(*paths: str, contents: bytes = b"", rules: ContainerRules | None = None) -> ContainerData:
    details = {"Mounts": [], "Config": {"WorkingDir": "/app"}}
    reader = MemoryContainer(dict.fromkeys(paths, contents))
    return await WrittenContainerFiles(reader, details, rules or ContainerRules()).inspect("shop-1", {})


def get_note(data: ContainerData, *volumes: str) -> PlanNote:
    (note,) = check_containers("shop", [data], volumes, [])
    return note


async def test_stateless_container_has_no_data() -> None:
    data = await inspect(
        *("/app/__pycache__/app.pyc", "/app/out.log", "/app/.next/cache/a.png", "/app/uploads/", "/tmp/a.db"),
        *("/etc/nginx/nginx.conf", "/run/nginx.pid", "/var/cache/nginx/proxy_temp/", "/var/log/access"),
        *("/root/.npm/_logs/a.json", "/root/.config/go/telemetry/mode", "/usr/sbin/docker-init"),
    )
    assert list(check_containers("shop", [data], (), [])) == []


async def test_container_is_not_read_if_everything_is_disposable() -> None:
    reader = mock.create_autospec(MemoryContainer, instance=True)
    written = WrittenContainerFiles(reader, {"Mounts": [], "Config": {}}, ContainerRules(["*"]))

    assert await written.inspect("shop-1", {PurePath("/data"): 0}) == ContainerData("shop-1")
    assert reader.mock_calls == []


@pytest.mark.parametrize(
    ("path", "volume"),
    [
        ("/data/rows.db-wal", "shop-data:/data"),
        ("/app/instance/rows.sqlite3", "shop-instance:/app/instance"),
        ("/app/media/2026/12/photo", "shop-media:/app/media"),
        ("/var/lib/shop/orders.json", "shop-shop:/var/lib/shop"),
    ],
)
async def test_data_asks_and_names_the_volume_that_keeps_it(path: str, volume: str) -> None:
    note = get_note(await inspect(path), "logs:/logs")

    assert note["needs_confirmation"]
    assert f'["logs:/logs", "{volume}"]' in note["message"]


async def test_advised_volume_has_a_name_of_its_own() -> None:
    note = get_note(await inspect("/app/data/rows.db"), "shop-data:/data")
    assert '["shop-data:/data", "shop-app-data:/app/data"]' in note["message"]


@pytest.mark.parametrize(("contents", "asks"), [(SQLITE_HEADER + bytes(20_000), True), (b"text", False)])
async def test_file_without_a_telling_name_is_judged_by_its_header(contents: bytes, asks: bool) -> None:
    note = get_note(await inspect("/app/store", contents=contents))
    assert note.get("needs_confirmation", False) is asks


async def test_database_among_the_code_must_move_even_if_a_volume_covers_it() -> None:
    data = await inspect("/app/db.sqlite3", rules=ContainerRules(new_mounts=["/app"]))

    (covered,) = check_containers("shop", [data], ["code:/app"], [parse_mount("code:/app")])
    assert covered["needs_confirmation"]
    assert [command["name"] for command in get_note(data)["commands"]] == ["pause", "exec", "up", "resume"]


@pytest.mark.parametrize("pattern", ["reports/", "/app/reports", "*.csv"])
async def test_disposable_files_are_not_named(pattern: str) -> None:
    assert not (await inspect("/app/reports/a.csv", rules=ContainerRules([pattern]))).files


async def test_anonymous_volume_counts_without_the_files_of_the_image() -> None:
    class VolumeContainer(MemoryContainer):
        async def list_changes(self) -> Mapping[str, ChangeKind]:
            return {}

    details = {"Mounts": [{"Destination": "/app/media"}], "Config": {}}
    written = WrittenContainerFiles(VolumeContainer({"/app/media/new.png": b""}), details, ContainerRules())
    data = await written.inspect("shop-1", {PurePath("/app/media"): WRITTEN_AT - 1})

    assert [str(file.path) for file in data.files] == ["/app/media/new.png"]


def test_container_that_cannot_be_read_only_causes_a_warning() -> None:
    note = get_note(ContainerData("shop-1", problem="its node is a worker"))

    assert "its node is a worker" in note["message"]
    assert not note.get("needs_confirmation")
