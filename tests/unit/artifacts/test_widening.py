"""A widened path of `persist` keeps all that the running version sees, whichever step fails."""

import errno
import os
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from tests.support.folders import write_files
from tests.support.version_folders import VersionFolders, read_files

FILES = {"app.db": "rows", "app.db-wal": "more", "up/1.jpg": "1", "up-journal": "2", "seed.csv": "uploaded"}


async def widen(folders: VersionFolders, name: str) -> None:
    await folders.stop(name)
    await folders.manager.attach(await folders.manager.list_unattached(["data/"], name), name)
    await folders.persist(["data/"], name)


async def serve_two_versions(folders: VersionFolders) -> tuple[str, str]:
    """The database stays in the first folder, and the second one has the other files."""
    first = await folders.serve({"data/app.db": "rows", "data/app.db-wal": "more"})
    await folders.persist(["data/app.db"], first)
    second = await folders.serve(
        {"data/up/1.jpg": "1", "data/up-journal": "2"}, {"data/seed.csv": "uploaded"}
    )
    await folders.stop(first)
    return first, second


async def test_every_version_gets_the_whole_directory(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    first, second = await serve_two_versions(folders)
    (folders.root / second / "data/empty").mkdir(mode=0o700)

    await widen(folders, second)

    data = folders.root / "persistent/data"
    for name in (second, first, await folders.upload()):
        assert (await folders.start(name) / "data").resolve() == data
    assert read_files(data) == FILES
    assert (data / "empty").stat().st_mode & 0o777 == 0o700
    assert not (folders.root / "conflicts").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True], ids=["full disk", "killed"])
async def test_failure_at_any_step_loses_nothing(tmp_path: Path, is_killed: bool) -> None:
    async def fail_at(step: int, folders: VersionFolders, name: str) -> bool:
        calls = count()

        def wrap(function):
            def call(*arguments, **options):
                # A killed process makes no further change either.
                number = next(calls)
                if number == step or (is_killed and number > step):
                    raise OSError(errno.ENOSPC, "full")
                return function(*arguments, **options)

            return call

        with pytest.MonkeyPatch.context() as patch:
            for function in ("mkdir", "link", "symlink", "rename", "replace", "unlink", "rmdir"):
                patch.setattr(os, function, wrap(getattr(os, function)))
            with suppress(BackendError):
                await folders.manager.attach([Path("data")], name)
        return next(calls) > step

    for step in range(200):
        folders = VersionFolders(tmp_path, f"shop{step}")
        _, name = await serve_two_versions(folders)
        await folders.stop(name)
        if not await fail_at(step, folders, name):
            break

        data = await folders.start(name) / "data"
        journal = (data / "app.db").resolve().with_name("app.db-wal")
        assert read_files(data) | {journal.name: journal.read_text()} == FILES, step

        write_files(data, {"app.db": "later"})
        await widen(folders, name)
        assert read_files(folders.root / "persistent/data") == FILES | {"app.db": "later"}, step
    assert 20 < step < 199


async def test_file_that_has_replaced_its_link_becomes_the_data(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["data/db.json"])
    name = await folders.serve({"data/db.json": "old", "next": "new"})
    (folders.root / name / "next").rename(folders.root / name / "data/db.json")
    assert not (await folders.compare(name, ["data/"])).diverged

    await widen(folders, name)

    assert read_files(await folders.start(name) / "data") == {"db.json": "new"}


async def test_path_that_release_1_5_0_has_widened_is_joined(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["data/app.db"])
    name = await folders.serve(
        {f"data/{file}": "1" for file in ("app.db", "other.db", "kept.jpg", "gone.jpg")}
    )
    await folders.persist(["data/"], name)
    data = write_files(folders.root / name / "data", {"other.db": "2", "late.jpg": "2"})
    (data / "gone.jpg").unlink()
    seen = read_files(data)

    await widen(folders, name)

    assert read_files(await folders.start(name) / "data") == seen
    assert read_files(folders.root / "persistent/data") == seen


async def test_path_that_returns_to_persist_gets_its_data_back(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["data/"])
    await folders.stop(await folders.serve({"data/app.db": "rows"}))
    await folders.persist([])
    name = await folders.serve({"data/app.db": "empty", "data/1.jpg": "1"})
    assert (await folders.compare(name, ["data/"])).diverged == ["data/"]

    await widen(folders, name)

    assert read_files(await folders.start(name) / "data") == {"app.db": "rows", "1.jpg": "1"}
    assert read_files(folders.root / "conflicts" / name) == {"data/app.db": "empty"}


async def test_nothing_moves_while_a_job_runs(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    _, name = await serve_two_versions(folders)

    with pytest.raises(BackendError) as refusal:
        await folders.manager.attach([Path("data")], name)

    assert refusal.value.code is ErrorCode.SERVICE_IN_USE
    assert not (folders.root / name / "data").is_symlink()
