"""Persistent paths in version folders, without replicas."""

import os
import shutil
from itertools import pairwise
from pathlib import Path

import pytest
from pydantic import ValidationError

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.folders.data_comparison import DataRules
from loadbalancer.config.options.data import DataOptions
from loadbalancer.errors import BackendError
from tests.support.folders import write_files
from tests.support.version_folders import VersionFolders, read_files


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("persist", [path]) for path in ("/srv/db", "../db", ".", "*.db", "a\0", "file:", "file:/db")),
        ("persist", ["data", "data/db"]),
        ("persist", ["data/", "file:data/key"]),
        ("disposable", ["/"]),
        ("disposable", ["../*"]),
        ("renamed_from", "../shop"),
        ("renamed_from", "a/b/c"),
        ("renamed_from", "shop/"),
    ],
)
def test_invalid_values_are_rejected(key: str, value: object) -> None:
    with pytest.raises(ValidationError):
        DataOptions.model_validate({key: value})


async def test_entry_says_whether_a_missing_path_is_a_directory(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["media", ".data", "index.d/", "app.db", ".secret_key", "file:Counter"])
    folder = await folders.start(await folders.upload())

    write_files(folder, dict.fromkeys(("app.db", ".secret_key", "Counter"), ""))
    data = {path.name: path.is_dir() for path in (folders.root / "persistent").iterdir()}
    assert {name for name in data if data[name]} == {"media", ".data", "index.d"}
    assert {name for name in data if not data[name]} == {"app.db", ".secret_key", "Counter"}


async def test_declared_file_replaces_only_an_empty_directory(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["empty", "full"])
    running = await folders.serve({"full/photo": "kept"})

    await folders.persist(["file:empty", "file:full"], running)
    write_files(folders.root / running, {"empty": "written"})
    assert read_files(folders.root / "persistent") == {"empty": "written", "full/photo": "kept"}


async def test_uploaded_and_older_copies_never_replace_the_data(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    older, current, newer, last = [await folders.upload({"data/app.db": "uploaded"}) for _ in range(4)]
    write_files(folders.root / current, {"data/app.db": "live"})
    await folders.persist(["data/app.db"], current)
    for name in (newer, older, current):
        assert (await folders.start(name) / "data/app.db").read_text() == "live"

    shutil.rmtree(folders.root / current)
    with pytest.raises(BackendError) as raised:
        await folders.start(last)
    assert raised.value.code is ErrorCode.FOLDER_NOT_FOUND


def save_by_rename(folder: Path, text: str, seconds: int) -> None:
    (folder / "next").write_text(text)
    os.utime(folder / "next", (seconds, seconds))
    (folder / "next").rename(folder / "state.json")


@pytest.mark.parametrize("stops_first", [False, True])
async def test_file_that_is_saved_by_a_rename_reaches_each_later_start(
    tmp_path: Path, stops_first: bool
) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["state.json"])
    first, second, third = [await folders.upload() for _ in range(3)]
    await folders.start(first)

    # The last two steps are a rollback and a restart.
    for step, (old, new) in enumerate(pairwise((first, second, third, first, first)), start=10):
        save_by_rename(folders.root / old, str(step), step)
        plan = await folders.compare(old, ["state.json"], new)
        assert (plan.diverged, plan.conflicting, plan.next_own_copies) == ([], [], [])

        if stops_first:
            await folders.stop(old)
        assert (await folders.start(new) / "state.json").read_text() == str(step)
        await folders.stop(old)

    assert read_files(folders.root / "persistent") == {"state.json": "13"}
    assert not [*folders.root.glob("*.pinned"), *folders.root.glob("conflicts")]


@pytest.mark.parametrize("stops_first", [False, True])
async def test_later_save_of_two_overlapping_versions_wins_and_the_other_is_kept(
    tmp_path: Path, stops_first: bool
) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["state.json"])
    old, new = await folders.serve({}), await folders.serve({})
    save_by_rename(folders.root / old, "earlier", 10)
    save_by_rename(folders.root / new, "later", 11)

    # The old version is still stopping when a rollback starts it again.
    await (folders.stop(new) if stops_first else folders.start(old))
    assert (folders.root / old / "state.json").read_text() == "later"
    assert read_files(folders.root / "conflicts") == {f"{old}/state.json": "earlier"}


async def test_save_of_a_release_command_becomes_the_data(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["state.json"])
    name = await folders.serve({})
    save_by_rename(folders.root / name, "migrated", 10)
    folders.used.remove(name)

    await folders.manager.mark_built(name)
    assert read_files(folders.root / "persistent") == {"state.json": "migrated"}
    assert await folders.manager.list_broken_links(name) == []


async def test_outdated_save_neither_warns_nor_holds_back_a_rollback(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["state.json"])
    old, new = await folders.serve({}), await folders.serve({})
    save_by_rename(folders.root / old, "earlier", 10)
    save_by_rename(folders.root / new, "later", 11)
    os.link(folders.root / new / "state.json", folders.root / "persistent/state.json")

    assert await folders.manager.list_broken_links(old) == []
    assert (await folders.compare(new, ["state.json"], old)).next_own_copies == []


async def test_earlier_file_that_a_user_moves_in_is_not_taken_for_an_outdated_save(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["state.json"])
    await folders.serve({"state.json": "stored"})
    running = await folders.serve({})
    save_by_rename(folders.root / running, "restored", 10)

    await folders.end_job(running)
    assert (folders.root / running / "state.json").read_text() == "restored"
    assert len(await folders.manager.list_broken_links(running)) == 1

    # The answer must not be from before the cleanup that the last exit has started.
    folders.used.remove(running)
    folders.manager.release(running)
    assert await folders.manager.list_broken_links(running) == []
    assert read_files(folders.root / "conflicts") == {f"{running}/state.json": "restored"}


@pytest.mark.parametrize("files", [{"new": "SQLite format 3\0"}, {"new": "rows", "app.db-wal": ""}])
async def test_database_that_has_replaced_its_link_stays_in_its_folder(tmp_path: Path, files) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["app.db"])
    running = await folders.serve({"app.db": "old", **files})
    (folders.root / running / "new").rename(folders.root / running / "app.db")

    await folders.stop(running)
    assert (await folders.start(running) / "app.db").read_text() == files["new"]
    assert (await folders.compare(running, ["app.db"])).diverged == ["app.db"]


async def test_deleted_link_returns_when_a_job_ends_beside_a_replica(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["media/", "unused.json"])
    running = await folders.serve({"media/photo": "kept"})
    for path in ("media", "unused.json"):
        (folders.root / running / path).unlink()

    (broken,) = await folders.manager.list_broken_links(running)
    assert (str(broken.path), broken.own_copy) == ("media", None)

    await folders.end_job(running)
    assert (folders.root / running / "media/photo").read_text() == "kept"
    assert await folders.manager.list_broken_links(running) == []

    await folders.stop(running)
    (folders.root / running / "media").unlink()
    assert await folders.manager.list_broken_links(running) == []


async def test_unpacked_archive_is_reported_and_kept_despite_its_old_times(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["media/"])
    running = await folders.serve({"media/photo": "stored"})
    own = folders.root / running / "media"
    own.unlink()
    for file in write_files(own, {"photo": "unpacked", "other": "unpacked"}).iterdir():
        os.utime(file, (0, 0))

    await folders.end_job(running)
    assert (await folders.compare(running, ["media/"])).diverged == ["media/"]

    await folders.stop(running)
    assert [link.own_copy for link in await folders.manager.list_broken_links(running)] == [own]
    assert read_files(folders.root / "persistent") == {"media/photo": "stored", "media/other": "unpacked"}
    assert read_files(folders.root / "conflicts") == {f"{running}/media/photo": "unpacked"}

    newer = await folders.serve({}, uploaded={"media/photo": "uploaded"})
    back = await folders.compare(newer, ["media/"], running)
    assert (back.next_own_copies, back.shadowed) == (["media/"], [])
    assert (await folders.compare(running, ["media/"], newer)).shadowed == ["media/"]


@pytest.mark.parametrize(("contents", "shadowed"), [("committed", []), ("edited", ["app.db"])])
async def test_committed_file_counts_as_hidden_only_if_it_was_edited(
    tmp_path: Path, contents: str, shadowed: list[str]
) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["app.db"])
    current = await folders.upload({"app.db": "committed"})
    (await folders.start(current) / "app.db").write_text("live")

    new = await folders.upload({"app.db": contents})
    assert (await folders.compare(current, ["app.db"], new)).shadowed == shadowed


async def test_comparison_finds_the_paths_of_an_earlier_version_that_have_left_persist(
    tmp_path: Path,
) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["store/", "db.json", "media/"])
    earlier = await folders.serve({"store/1": "", "db.json": "[]", "media/1": ""})

    await folders.persist(["data/", "media/"], earlier)
    current = await folders.serve({})

    rollback = await folders.compare(current, ["data/", "media/"], earlier)
    assert rollback.formerly_persistent == ["db.json", "store/"]

    rules = DataRules(["data/", "db.json", "media/"], disposable=["store"])
    assert (await folders.manager.compare_data(current, earlier, rules)).formerly_persistent == []


async def test_comparison_finds_the_former_paths_of_a_shared_folder(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["store/", "empty/", "db.json", "moved.json"])
    name = await folders.serve({"store/1": "", "db.json": "[]", "moved.json": "[]"})
    await folders.persist(["data/"], name)

    # The program renames a file over one link, and the user points the other one to the new place.
    folder = folders.manager.root / name
    (folder / "next").write_text("[1]")
    (folder / "next").rename(folder / "db.json")
    (folder / "data/moved.json").write_text("[]")
    (folder / "moved.json").unlink()
    (folder / "moved.json").symlink_to("data/moved.json")

    switch = await folders.compare(name, ["data/"], name)
    assert (switch.unlinked, switch.undeclared, switch.shadowed) == (
        ["db.json", "store/"],
        ["db.json", "store/"],
        [],
    )
    assert switch.formerly_persistent == ["db.json", "empty/", "moved.json", "store/"]

    rules = DataRules(["data/", "store/"], disposable=["db.json"])
    switch = await folders.manager.compare_data(name, name, rules)
    assert switch.unlinked == []


@pytest.mark.parametrize(
    ("other", "unlinked"),
    [
        ("data/uploads/2.jpg", []),
        ("data/notes/1", ["data/notes/"]),
        ("data/uploads-journal", ["file:data/uploads-journal"]),
    ],
)
async def test_comparison_names_only_the_files_that_a_narrowed_path_has_lost(
    tmp_path: Path, other: str, unlinked: list[str]
) -> None:
    folders = VersionFolders(tmp_path)
    await folders.persist(["data/"])
    name = await folders.serve(
        {"data/app.db": "", "data/app.db-wal": "", "data/uploads/1.jpg": "", other: ""}
    )

    data = await folders.compare(name, ["data/app.db", "data/uploads/"], name)
    assert (data.unlinked, data.formerly_persistent) == (unlinked, ["data/"])


async def test_comparison_finds_hidden_and_unlinked_paths(tmp_path: Path) -> None:
    folders = VersionFolders(tmp_path)
    current = await folders.serve({"data/app.db": "live", "data/photo.jpg": ""})
    await folders.persist(["data/app.db", "empty/"], current)
    new = await folders.upload({"data/app.db": "uploaded"})

    switch = await folders.compare(current, ["data/app.db"], new)
    assert (switch.shadowed, switch.written, switch.unlinked) == (["data/app.db"], ("data/photo.jpg",), [])
    assert (await folders.compare(current, [])).unlinked == ["data/app.db"]
