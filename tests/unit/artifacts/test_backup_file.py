"""Damaged backup files and folder archives."""

import io
import json
import os
import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path, PurePath

import pytest

from loadbalancer.artifacts.backup.file import BackupReader, BackupWriter
from loadbalancer.artifacts.backup.folder_archive import check_complete, pack_folder, unpack_folder
from loadbalancer.artifacts.backup.format import BackupManifest, InvalidBackupError, parse_manifest
from loadbalancer.artifacts.folders.data_merge import DataMerge
from loadbalancer.artifacts.folders.persistent_paths import PersistentPaths
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.uploads import compute_blob
from loadbalancer.migrations.backups import BACKUP_FORMAT
from tests.support.version_folders import VersionFolders, read_files

NAME = "20260101-000000-00000000"


def write_backup(format: int = 1) -> bytes:
    blob = compute_blob([b"the code"])
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.add_blob(blob, io.BytesIO(b"the code"))
    if format > 1:
        header = tarfile.TarInfo("data/0")
        header.size = 512
        writer.add_data(0, header.tobuf() + b"process".ljust(512))

    manifest = {
        "format": format,
        "release": "1.2.0",
        "created_at": "2026-01-01T00:00:00Z",
        "backend": "process",
        "machine": "x86_64",
        "services": [],
        "volume_owners": {},
        "certificates": None,
        "notes": [],
        "problems": [],
        "images": {},
        "folders": {NAME: blob},
        "data": {"rows": {"number": 0, "segments": writer.finish_data()[0]}} if format > 1 else {},
    }
    writer.finish(BackupManifest.model_validate(manifest))
    return file.getvalue()


def verify(data: bytes) -> None:
    reader = BackupReader(io.BytesIO(data))
    reader.verify([*reader.manifest.blobs, *reader.manifest.segments], lambda size: None)


@pytest.mark.parametrize("format", [1, 2])
def test_rejects_truncated_modified_and_newer_files(format: int) -> None:
    data = write_backup(format)
    verify(data)
    truncated = [data[:size] for size in range(0, len(data.rstrip(b"\0")), 16)]
    modified = [data.replace(part, part.upper(), 1) for part in (b"the code", b"process", b"blobs")]
    for damaged in (*truncated, *modified, write_backup(format=BACKUP_FORMAT + 1)):
        with pytest.raises(InvalidBackupError):
            verify(damaged)


@pytest.mark.parametrize(
    ("kind", "name"),
    [("persistent path", "../x"), ("volume", "/etc"), ("anonymous volume", "/etc"), ("path", "/etc")],
)
def test_rejects_data_whose_destination_is_no_path_of_a_folder_or_volume(kind: str, name: str) -> None:
    manifest = json.loads(BackupReader(io.BytesIO(write_backup(format=2))).manifest_text)
    data = {"kind": kind, "name": name, "location": name}
    manifest["services"] = [{"name": "shop", "wanted": {}, "active": {}, "data": [data]}]
    parse_manifest(json.dumps(manifest).encode())

    manifest["data"][name] = manifest["data"].pop("rows")
    with pytest.raises(InvalidBackupError):
        parse_manifest(json.dumps(manifest).encode())


@pytest.mark.parametrize("path", ["../file", f"{NAME}/../../file", f"{NAME}/link/file", "persistent.json"])
def test_unpacks_nothing_outside_the_folder(tmp_path: Path, path: str) -> None:
    file = io.BytesIO()
    members = {NAME: tarfile.DIRTYPE, f"{NAME}/link": tarfile.SYMTYPE, path: tarfile.REGTYPE}
    with tarfile.open(fileobj=file, mode="w:gz") as archive:
        for name, kind in members.items():
            header = tarfile.TarInfo(name)
            header.type = kind
            header.linkname = str(tmp_path)
            archive.addfile(header)
    with pytest.raises(InvalidBackupError):
        unpack_folder(FolderStore(tmp_path / "root"), NAME, io.BytesIO(file.getvalue()), "/old")
    assert [*tmp_path.rglob("*")] == [tmp_path / "root"]


def test_folder_that_is_removed_during_a_backup_is_incomplete(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    store.create(NAME, [])
    blocks = pack_folder(store, NAME)
    received = [next(blocks)]
    store.remove(NAME)
    with pytest.raises(FileNotFoundError):
        received.extend(blocks)
    with pytest.raises(ValueError, match="ended"):
        check_complete(io.BytesIO(b"".join(received)))


def test_linked_path_is_left_out_only_while_it_is_persistent(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    store.create(NAME, [])
    (tmp_path / NAME / "app.db").touch()
    PersistentPaths(store).link(NAME, ["app.db"], may_replace=False)
    for persist in ([], ["app.db"]):
        with tarfile.open(fileobj=io.BytesIO(b"".join(pack_folder(store, NAME, persist)))) as archive:
            assert (f"{NAME}/app.db" in archive.getnames()) == (not persist)


@pytest.mark.parametrize("is_sqlite", [True, False])
def test_only_sqlite_is_left_out_with_its_journals(tmp_path: Path, is_sqlite: bool) -> None:
    store = FolderStore(tmp_path)
    store.create(NAME, [])
    with closing(sqlite3.connect(tmp_path / NAME / "app.db")) as database:
        database.execute("CREATE TABLE t (n)" if is_sqlite else "SELECT 1")
    journals = ["app.db-journal", "app.db-shm", "app.db-wal"]
    for name in (*journals, "app.db.sql"):
        (tmp_path / NAME / name).touch()

    PersistentPaths(store).link(NAME, ["app.db"], may_replace=False)

    with tarfile.open(fileobj=io.BytesIO(b"".join(pack_folder(store, NAME, ["app.db"])))) as archive:
        packed = [name.removeprefix(f"{NAME}/") for name in archive.getnames() if name.startswith(f"{NAME}/")]
    assert packed == [*([] if is_sqlite else journals), "app.db.sql"]


@pytest.mark.parametrize("is_serving", [True, False])
async def test_serving_folder_has_the_data_that_has_left_persist(tmp_path: Path, is_serving: bool) -> None:
    folders = VersionFolders(tmp_path)

    # The first of these files stays in the folder of the first version, and the data only links to it.
    first = await folders.serve({"data/notes.txt": "early"})
    await folders.persist(["data/notes.txt"], first)
    await folders.persist(["data/"], first)
    name = await folders.serve({"data/uploads/1.jpg": "saved as data", "data/uploads-journal": "late"})
    os.utime(folders.root / name / "data/notes.txt", (0, 0))

    blocks = pack_folder(FolderStore(folders.root), name, ["data/uploads/"], is_serving=is_serving)
    restored = VersionFolders(tmp_path, "restored")
    store = FolderStore(restored.root)
    unpack_folder(store, name, io.BytesIO(b"".join(blocks)), str(folders.root))
    assert PersistentPaths(store).read_linked_paths(name) == [PurePath("data")]

    expected = {"notes.txt": "early", "uploads-journal": "late"} if is_serving else {}
    assert read_files(store.root / name / "data") == expected

    # The files count as written, so a later version gets them if the path returns to `persist`.
    await restored.persist(["data/"])
    assert read_files(store.root / "persistent/data") == expected


def test_merged_upload_is_left_out_once_it_has_been_deleted(tmp_path: Path) -> None:
    store = FolderStore(tmp_path)
    store.create(NAME, [])
    (tmp_path / NAME / "media").mkdir()
    for name in ("kept.jpg", "deleted.jpg"):
        (tmp_path / NAME / "media" / name).write_text(name)

    DataMerge(store).merge_folder(NAME, [PurePath("media")], is_used=False)
    PersistentPaths(store).locate(PurePath("media/deleted.jpg")).unlink()

    with tarfile.open(fileobj=io.BytesIO(b"".join(pack_folder(store, NAME, ["media"])))) as archive:
        assert [name for name in archive.getnames() if name.endswith(".jpg")] == [f"{NAME}/media/kept.jpg"]


def test_database_in_a_folder_is_copied_whole_or_left_out(tmp_path: Path) -> None:
    store = FolderStore(tmp_path / "old")
    store.create(NAME, [])
    store.mark_built(NAME)
    os.utime(store.root / f"{NAME}.built", (0, 0))
    for name in ("CURRENT", "LOCK", "MANIFEST-1", "1.ldb", "idle.db"):
        (store.root / NAME / name).touch()

    with closing(sqlite3.connect(store.root / NAME / "rows", isolation_level=None)) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        database.executescript("BEGIN; INSERT INTO t VALUES (2)")
        archive = io.BytesIO(b"".join(pack_folder(store, NAME)))

    assert os.listdir(tmp_path) == ["old"]
    unpack_folder(FolderStore(tmp_path / "new"), NAME, archive, str(store.root))
    assert sorted(os.listdir(tmp_path / "new" / NAME)) == ["idle.db", "rows"]
    with closing(sqlite3.connect(tmp_path / "new" / NAME / "rows")) as copy:
        assert copy.execute("SELECT n FROM t").fetchall() == [(1,)]
