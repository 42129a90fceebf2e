"""A build command can neither delete nor detach the persistent data."""

import asyncio
import shutil
from pathlib import Path, PurePath

import pytest

from loadbalancer.artifacts.folders import build_isolation
from loadbalancer.artifacts.folders.build_isolation import BuildReport
from tests.support.version_folders import VersionFolders, read_files

ENTRIES = ["var/", "app.db", "conf/key.txt"]
DATA = {"var/orders.db": "orders", "var/a/photo.jpg": "photo", "app.db": "rows", "conf/key.txt": "key"}


async def serve_data(tmp_path: Path) -> VersionFolders:
    folders = VersionFolders(tmp_path)
    await folders.persist(ENTRIES, await folders.serve(DATA))
    return folders


async def run_build(folders: VersionFolders, name: str, script: str) -> None:
    await folders.manager.begin_build(name, folders.entries)
    async with folders.manager.use(name) as folder:
        process = await asyncio.create_subprocess_exec("sh", "-ec", script, cwd=folder)
        assert await process.wait() == 0


async def build(folders: VersionFolders, name: str, script: str) -> BuildReport:
    await run_build(folders, name, script)
    return await folders.manager.finish_build(name)


def read_data(folder: Path) -> dict[str, str]:
    files = {f"var/{path}": text for path, text in read_files(folder / "var").items()}
    return files | {path: (folder / path).read_text() for path in ENTRIES[1:]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "hidden"),
    [
        ("rm -rf var/* conf/*", []),
        ("rm -rf var/ conf app.db", []),
        ("find . -mindepth 1 -delete", []),
        ("echo built > var/a/photo.jpg", ["var/a/photo.jpg"]),
        ("echo built > new; mv new app.db", ["app.db"]),
        ("rm -r var; mkdir var; echo built > var/orders.db", ["var/orders.db"]),
    ],
)
async def test_data_is_whole_and_linked_after_a_build(tmp_path: Path, script: str, hidden: list[str]) -> None:
    folders = await serve_data(tmp_path)
    name = await folders.upload()

    # A build is repeated in the same folder if a later command has failed.
    for _ in range(2):
        report = await build(folders, name, script)
        assert report == BuildReport([PurePath(path) for path in hidden], [], [])
        assert read_data(folders.root / name) == DATA


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_failed_build_adds_nothing_to_the_data(tmp_path: Path, is_repeated: bool) -> None:
    folders = await serve_data(tmp_path)
    failed = await folders.upload()
    if is_repeated:
        await build(folders, failed, "true")
    await run_build(folders, failed, "rm -rf var/*; echo half > var/output.png")
    await folders.stop(failed)
    await folders.manager.mark_built(failed)

    await folders.persist(ENTRIES)
    assert read_data(await folders.start(await folders.upload())) == DATA


async def test_exit_of_a_process_gives_a_running_build_no_link(tmp_path: Path) -> None:
    folders = await serve_data(tmp_path)
    name = await folders.upload()
    await run_build(folders, name, "rm -r var")

    folders.used.add(name)
    await folders.end_job(name)
    assert not (folders.root / name / "var").exists()


async def test_build_reads_the_data_in_place_of_the_uploaded_files(tmp_path: Path) -> None:
    folders = await serve_data(tmp_path)
    name = await folders.upload({"var/a/photo.jpg": "sample"})

    assert await build(folders, name, "cat var/a/* > page.html") == BuildReport([], [], [])
    assert (folders.root / name / "page.html").read_text() == "photo"


@pytest.mark.parametrize(("script", "uncopied"), [("ls var > page.html", [PurePath("var")]), ("true", [])])
async def test_build_that_lists_a_directory_too_large_to_copy_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, uncopied: list[PurePath]
) -> None:
    monkeypatch.setattr(build_isolation, "MAX_COPIED_FILES", 0)
    folders = await serve_data(tmp_path)

    assert (await build(folders, await folders.upload(), script)).uncopied == uncopied


async def test_build_can_still_migrate_the_databases(tmp_path: Path) -> None:
    folders = await serve_data(tmp_path)
    name = await folders.upload({"var/orders.db": "uploaded"})
    report = await build(
        folders, name, "for file in app.db var/orders.db var/new.db; do printf + >> $file; done"
    )

    migrated = {"app.db": "rows+", "var/orders.db": "orders+", "var/new.db": "+"}
    assert read_data(folders.root / name) == DATA | migrated
    assert report.hidden == []
    assert PurePath("var/new.db") in report.databases


async def test_plan_during_a_build_does_not_count_as_a_migration(tmp_path: Path) -> None:
    folders = await serve_data(tmp_path)
    name = await folders.upload()
    await run_build(folders, name, "true")
    await folders.compare("", ENTRIES, name)
    assert await folders.manager.finish_build(name) == BuildReport([], [], [])


async def test_first_build_provides_the_first_data(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(ENTRIES)
    name = await folders.upload({"conf/key.txt": "uploaded"})
    report = await build(folders, name, "printf rows > app.db; printf logo > var/logo.png")
    assert report == BuildReport([], [PurePath("app.db")], [])

    # The data does not depend on that folder, so the folder can be removed.
    await folders.manager.close()
    assert not folders.manager.has(name)
    data = {"app.db": "rows", "var/logo.png": "logo", "conf/key.txt": "uploaded"}
    assert read_files(folders.root / "persistent") == data


@pytest.mark.parametrize("is_restored", [False, True])
async def test_renewed_folder_has_the_upload_without_the_build(tmp_path: Path, is_restored: bool) -> None:
    folders = VersionFolders(tmp_path)
    name = await folders.upload({"lock": "uploaded"})
    await build(folders, name, "printf built > lock; touch bundle.js")
    if is_restored:
        shutil.rmtree(folders.root / "contents")

    renewed = await folders.manager.renew(name)
    assert read_files(folders.root / renewed) == {
        "app.py": "",
        "lock": "built" if is_restored else "uploaded",
    }
