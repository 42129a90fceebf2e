"""Which files of a container count as data, and what the plan advises for them."""

import io
import json
import re
import tarfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import PurePath
from unittest import mock

import pytest

from loadbalancer.api.findings import to_notes
from loadbalancer.api.plan import PlanNote
from loadbalancer.artifacts.folders.file_kinds import SQLITE_HEADER
from loadbalancer.backends.docker.volumes import written_files
from loadbalancer.backends.docker.volumes.writable_layer import COPY_MARKER, READY_MARKER, ChangeKind
from loadbalancer.backends.docker.volumes.written_files import ContainerReader, WrittenContainerFiles
from loadbalancer.config.values.mounts import parse_mount
from loadbalancer.fleet.model.container_data import ContainerData, ContainerRules, NewVolume
from loadbalancer.platform.plan.checks.containers import DataSettings, check_containers

IMAGE = (
    "/app/app.py",
    "/app/media/sample.png",
    "/app/static/img/logo.png",
    "/srv/data/countries.json",
    "/data/.keep",
    "/etc/nginx/nginx.conf",
    "/var/lib/dpkg/status",
)

WRITTEN_AT = 100

DETAILS = {"Mounts": [], "Config": {"WorkingDir": "/app"}, "Created": "1970-01-01T00:00:50Z", "Image": "a"}


class MemoryContainer(ContainerReader):
    """A container of `IMAGE`. A written path that ends with a slash is an empty directory."""

    def __init__(self, written: Mapping[str, bytes], times: Mapping[str, float] | None = None) -> None:
        self._written = written
        self._times = dict.fromkeys(written, WRITTEN_AT) | dict(times or {})

    async def read_exact_time(self, path: PurePath) -> float:
        return self._times[str(path)]

    async def read_image_time(self, image_id: str) -> float:
        return 10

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
                    member.mtime = int(self._times.get(name, 0))
                    archive.addfile(member, io.BytesIO(contents))
        return buffer.getvalue()[:limit]


async def inspect(*paths: str, contents: bytes = b"1", rules: ContainerRules | None = None) -> ContainerData:
    reader = MemoryContainer(dict.fromkeys(paths, contents))
    return await WrittenContainerFiles(reader, DETAILS, rules or ContainerRules()).inspect("shop-1", {})


def get_note(data: ContainerData, *volumes: str) -> PlanNote:
    (note,) = to_notes(check_containers("shop", [data], DataSettings(volumes, ["old/"], [])))
    return note


async def test_stateless_container_has_no_data() -> None:
    data = await inspect(
        *("/app/__pycache__/app.pyc", "/app/out.log", "/app/.next/cache/a.png", "/app/uploads/", "/tmp/a.db"),
        *("/etc/nginx/nginx.conf", "/run/nginx.pid", "/var/cache/nginx/proxy_temp/", "/var/log/access"),
        *("/root/.npm/_logs/a.json", "/root/.config/go/telemetry/mode", "/usr/sbin/docker-init"),
    )
    assert to_notes(check_containers("shop", [data])) == []


@pytest.mark.parametrize(
    ("written", "is_data"),
    [
        ({"/app/db.sqlite3": b""}, False),
        ({"/app/db.sqlite3": b"", "/app/db.sqlite3-wal": b"1"}, True),
        ({"/app/uploads/empty.txt": b""}, True),
    ],
)
async def test_database_that_was_only_opened_is_no_data(written, is_data):
    data = await WrittenContainerFiles(MemoryContainer(written), DETAILS, ContainerRules()).inspect("a", {})
    assert data.has_data is is_data


async def test_each_replica_moves_its_own_files():
    containers = [
        replace(await inspect(path), name=name)
        for name, path in (("shop-1", "/app/uploads/a"), ("shop-2", "/app/a.db"), ("shop-3", "/app/b.db"))
    ]
    (note,) = to_notes(check_containers("shop", containers, DataSettings((), [], [])))

    moves = [command["arguments"] for command in note["commands"] if command["name"] == "exec"]
    assert [arguments[:2] for arguments in moves] == [["--replica", "shop-2"], ["--replica", "shop-3"]]
    assert ["a.db" in arguments[-1] for arguments in moves] == [True, False]


async def list_data(times: Mapping[str, float]) -> list[str]:
    reader = MemoryContainer(dict.fromkeys(times, b"1"), times)
    data = await WrittenContainerFiles(reader, DETAILS, ContainerRules()).inspect("shop-1", {})
    return [str(file.path) for file in data.files]


@pytest.mark.parametrize(
    ("path", "written_at", "is_data"),
    [
        ("/app/config.json", 60, False),
        ("/app/config.json", 70.4, False),
        ("/app/orders.json", 70.6, True),
        ("/app/pages/about.html", 80, True),
        ("/app/dist/orders.json", 80, True),
        ("/app/dist/logo.png", 60, False),
        ("/app/rows.db", 60, True),
        ("/app/uploads/a", 60, True),
        ("/app/out.log", 80, False),
        ("/etc/shop.conf", 80, False),
        ("/root/.local/share/shop/orders.json", 80, True),
        ("/root/.shop/orders.json", 80, True),
        ("/home/node/.config/go-shop/orders.json", 80, True),
        ("/var/www/.orders.json", 80, True),
        ("/root/.shop/settings.json", 60, False),
        ("/root/.shop/logo.png", 60, False),
        ("/root/.cache/shop/orders.json", 80, False),
        ("/root/.gunicorn/gunicorn.ctl", 80, False),
        ("/root/.local/share/pnpm/store/index.json", 80, False),
        ("/root/.local/lib/python3.15/site-packages/six.py", 80, False),
        ("/home/node/.bash_history", 80, False),
        pytest.param("/app/orders.json", 5, True, id="unpacked with its time"),
        pytest.param("/app/app.py", 20, True, id="copied from an earlier container"),
        pytest.param("/app/app.py", 5, False, id="given to another owner"),
    ],
)
async def test_file_of_unknown_kind_is_data_unless_the_start_wrote_it(
    path: str, written_at: float, is_data: bool
) -> None:
    assert await list_data({READY_MARKER: 70.5, path: written_at}) == [path] * is_data


async def test_file_of_unknown_kind_is_data_without_a_marker() -> None:
    assert await list_data({"/app/config.json": 60}) == ["/app/config.json"]


async def test_copied_file_stays_data_if_the_start_saves_it_again() -> None:
    times = {READY_MARKER: 70.5, "/app/data/orders.json": 60, "/app/run/setup-done": 60}
    reader = MemoryContainer(dict.fromkeys(times, b"") | {COPY_MARKER: b"/app/a.json\0/app/data\0"}, times)

    data = await WrittenContainerFiles(reader, DETAILS, ContainerRules()).inspect("shop-1", {})
    assert [str(file.path) for file in data.files] == ["/app/data/orders.json"]


async def test_one_late_file_is_found_among_hundreds_from_the_start() -> None:
    pages = {f"/app/site/{number % 7}/{number}.html": 60 for number in range(300)}
    assert await list_data({READY_MARKER: 70.5, **pages, "/app/site/z.html": 80}) == ["/app/site/z.html"]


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
        ("/var/lib/shop/db.json", "shop-shop:/var/lib/shop"),
    ],
)
async def test_data_asks_and_names_the_volume_that_keeps_it(path: str, volume: str) -> None:
    note = get_note(await inspect(path), "logs:/logs")

    assert "cost" in note
    assert f'["logs:/logs", "{volume}"]' in note["message"]


async def test_advised_volume_has_a_name_of_its_own() -> None:
    note = get_note(await inspect("/app/data/rows.db"), "shop-data:/data")
    assert '["shop-data:/data", "shop-app-data:/app/data"]' in note["message"]


@pytest.mark.parametrize(("contents", "is_data"), [(SQLITE_HEADER + bytes(20_000), True), (b"text", False)])
async def test_file_without_a_telling_name_is_judged_by_its_header(contents: bytes, is_data: bool) -> None:
    reader = MemoryContainer({"/app/store": contents})
    written = WrittenContainerFiles(reader, DETAILS, ContainerRules(), ready_at=WRITTEN_AT + 1)
    assert (await written.inspect("shop-1", {})).has_data is is_data


async def test_database_among_the_code_must_move() -> None:
    note = get_note(await inspect("/app/db.sqlite3"))
    assert [command["name"] for command in note["commands"]] == ["pause", "exec", "up", "resume"]


async def test_settings_count_but_collected_assets_do_not() -> None:
    data = await inspect(
        *("/config/caddy/autosave.json", "/data/caddy/instance.uuid", "/app/storage/views/0a1b.php"),
        *("/vol/static/admin/base.css", *(f"/vol/static/shop/{number}.png" for number in range(20))),
    )
    note = get_note(data)

    assert "/config/caddy/autosave.json" in note["message"]
    assert "/vol/" not in note["message"]


@pytest.mark.parametrize(
    "path", ["/app/db.json", "/app/a.png", "/app/uploads/7/a", "/pg/PG_VERSION", "/data/a.log"]
)
async def test_advised_value_of_disposable_answers_the_question(path: str) -> None:
    note = get_note(await inspect(path, rules=ContainerRules(mounts=["/data"])))
    (value,) = map(json.loads, re.findall(r"disposable = (\[.*\])", note["message"]))

    assert value[0] == "old/"
    assert not (await inspect(path, rules=ContainerRules(value, mounts=["/data"]))).files


@pytest.mark.parametrize("disposable", [[], ["*"]])
async def test_any_file_that_a_new_mount_would_hide_asks(disposable: list[str]) -> None:
    data = await inspect("/data/sessions/home.html", rules=ContainerRules(disposable, mounts=["/data"]))
    assert "cost" in get_note(data)


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("/data", [("notice", False)]),
        ("/etc/nginx", [("notice", False), ("seeds_data", False)]),
        ("/app", [("notice", False), ("seeds_data", True)]),
    ],
)
async def test_new_volume_asks_only_if_it_hides_the_program(
    target: str, expected: list[tuple[str, bool]]
) -> None:
    volume = NewVolume(parse_mount(f"new:{target}"), ["shop-1"], [PurePath(target)], {})
    data = await inspect(
        f"{target}/rows.db", rules=ContainerRules(mounts=[target], seeded=volume.directories)
    )

    notes = to_notes(check_containers("shop", [data], DataSettings(to_seed=[volume])))
    assert [(note["code"], "cost" in note) for note in notes] == expected


@pytest.mark.parametrize(
    ("conflicts", "mounted", "named"),
    [
        ({"shop-2": PurePath("/data/a.log")}, [], "/data/a.log"),
        (None, [], "/data"),
        ({}, ["/data/key"], "/key"),
    ],
)
def test_new_volume_asks_if_it_would_lack_a_replica_or_copy_a_mount(
    conflicts: dict[str, PurePath] | None, mounted: list[str], named: str
) -> None:
    volume = NewVolume(parse_mount("new:/data"), ["shop-1", "shop-2"], [], conflicts, mounted)
    settings = DataSettings(["new:/data", "/key:/data/key:ro"], to_seed=[volume])

    _, question = to_notes(check_containers("shop", [], settings))
    assert "cost" in question
    assert named in question["message"]


async def test_check_that_runs_out_of_time_uses_what_it_has_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    class SlowContainer(MemoryContainer):
        async def read_archive(self, path: PurePath, limit: int) -> bytes:
            raise TimeoutError

    docker = mock.Mock()
    docker.containers.container().show = mock.AsyncMock(return_value={"Mounts": [], "Config": {}})
    monkeypatch.setattr(written_files, "EngineReader", lambda *_: SlowContainer({"/app/uploads/1.png": b""}))

    data = await written_files.inspect_container(docker, "1", "shop-1", ContainerRules())
    warning, question = to_notes(check_containers("shop", [data], DataSettings(to_seed=[])))
    assert data.problem in warning["message"]
    assert "cost" in question
    assert '"shop-uploads:/app/uploads"' in question["message"]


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


def test_container_that_cannot_be_read_counts_as_having_data() -> None:
    note = get_note(ContainerData("shop-1", problem="its node is a worker"))

    assert "its node is a worker" in note["message"]
    assert "cost" in note


@pytest.mark.parametrize(
    ("previous", "asks"), [("old:/data/uploads", True), ("old:/data/config:ro", False), ("old:/other", False)]
)
def test_widened_volume_needs_a_confirmation_without_its_inner_one(previous: str, asks: bool) -> None:
    volume = NewVolume(parse_mount("new:/data"), ["shop-1"], [], {})
    settings = DataSettings(["new:/data"], to_seed=[volume], previous=[previous])

    assert any("cost" in note for note in to_notes(check_containers("shop", [], settings))) is asks


async def test_move_keeps_the_volume_that_its_new_place_already_has() -> None:
    settings = DataSettings(["shop-data:/app/data"], to_seed=[], existing_volumes=["shop-data"])
    (note,) = to_notes(check_containers("shop", [await inspect("/app/app.db")], settings))
    assert 'volume = ["shop-data:/app/data"]' in note["message"]


@pytest.mark.parametrize("settings", [{"to_seed": []}, {}, {"is_compose": True}])
async def test_advice_adds_only_the_volumes_that_are_missing(settings) -> None:
    data = await inspect("/app/app.db", "/data/rows.db")
    (note,) = to_notes(check_containers("shop", [data], DataSettings(["db:/app/data", "/data"], **settings)))

    kept = [] if "is_compose" in settings else ["db:/app/data"]
    assert json.dumps([*kept, "shop-data:/data"]) in note["message"]


async def test_compose_file_that_has_the_volume_needs_no_edit() -> None:
    settings = DataSettings(["db:/app/data"], is_compose=True)
    (note,) = to_notes(check_containers("shop", [await inspect("/app/app.db")], settings))

    assert "`volumes`" not in note["message"]
    assert "use /app/data/" in note["message"]


async def test_upload_beside_a_picture_of_the_image_must_move() -> None:
    note = get_note(await inspect("/app/static/img/photo.jpg"))
    assert 'volume = ["shop-data:/app/static/img/data"]' in note["message"]


@pytest.mark.parametrize(
    ("path", "is_hidden"), [("/app/media/7.png", True), ("/srv/data/rows.db", True), ("/data/rows.db", False)]
)
async def test_advice_says_if_a_volume_would_hide_files_of_the_image(path: str, is_hidden: bool) -> None:
    message, directory = get_note(await inspect(path))["message"], PurePath(path).parent

    assert f':{directory}"]' in message
    assert (f"own files out of {directory}/" in message) is is_hidden


@pytest.mark.parametrize(("is_plain", "commands"), [(True, ["up"]), (False, ["pause", "up", "resume"])])
async def test_mount_that_gets_no_copy_is_filled_first(is_plain: bool, commands: list[str]) -> None:
    data = await inspect("/data/rows.db", rules=ContainerRules(mounts=["/data"]))
    settings = DataSettings(["blog_rows:/data"], is_compose=True, create_volumes="create" * is_plain)
    (note,) = to_notes(check_containers("shop", [data], settings))

    assert [command["name"] for command in note["commands"]] == commands
    assert ("docker stop shop-1" in note["message"]) is is_plain
    assert re.search(r"docker cp shop-1:/data/\. .* -v blog_rows:/to .* up --yes", note["message"])


@pytest.mark.parametrize("workers", [["shop-1"], ["shop-worker-1"]])
@pytest.mark.parametrize("is_compose", [False, True])
async def test_a_pause_does_not_protect_the_copy_of_a_worker(workers, is_compose):
    data = await inspect("/db/data/rows.db", rules=ContainerRules(mounts=["/db/data"]))
    settings = DataSettings(
        ["logs:/logs", "shop-data:/db/data"],
        to_seed=[],
        is_compose=is_compose,
        previous=["shop-data:/db", "logs:/logs", "removed:/old"],
        existing_volumes=["shop-data"],
        workers=workers,
    )
    (note,) = to_notes(check_containers("shop", [data], settings))

    is_worker = workers == ["shop-1"]
    line = 'volume = ["logs:/logs", "shop-data:/db", "shop-db-data:/db/data"]'
    assert (line in note["message"]) is (is_worker and not is_compose)
    assert ("docker cp" in note["message"]) is (is_compose or not is_worker)
    assert ("a pause stops no worker" in note["message"]) is (is_worker and is_compose)


async def test_advice_drops_a_volume_at_the_path_of_a_file():
    note = get_note(await inspect("/app/orders.db"), "orders:/app/orders.db", "logs:/logs")
    assert 'volume = ["logs:/logs", "shop-data:/app/data"]' in note["message"]


@pytest.mark.parametrize("settings", [{"to_seed": []}, {"is_compose": True}])
async def test_consent_is_not_advised_while_other_files_lack_a_volume(settings) -> None:
    data = await inspect("/data/rows.db", "/app/uploads/a", rules=ContainerRules(mounts=["/data"]))
    (note,) = to_notes(check_containers("shop", [data], DataSettings(["rows:/data"], **settings)))

    assert "shop-uploads:/app/uploads" in note["message"]
    assert "--yes" not in note["message"]
