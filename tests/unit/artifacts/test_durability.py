"""File contents reach the disk before the marker that declares them complete."""

import errno
import os
from pathlib import Path

import pytest

from loadbalancer.artifacts.file_selection import build_manifest
from loadbalancer.artifacts.folders.store import FolderStore
from loadbalancer.artifacts.manifest import ManifestEntry

NAMES = ("a", "b")


@pytest.fixture
def entries(tmp_path: Path) -> list[ManifestEntry]:
    (tmp_path / "source").mkdir()
    for name in NAMES:
        (tmp_path / "source" / name).write_text(name)
    return list(build_manifest(tmp_path / "source"))


@pytest.fixture
def store(tmp_path: Path, entries: list[ManifestEntry]) -> FolderStore:
    store = FolderStore(tmp_path / "root")
    store.add((entry, [entry.path.encode()]) for entry in entries)
    return store


def record_syncs(monkeypatch: pytest.MonkeyPatch, store: FolderStore) -> set[int]:
    """Collect the inodes that are synced while version 1 is not yet declared ready to run."""
    synced: set[int] = set()

    def record(*inodes: int) -> None:
        if not store.has("1") or store.is_shared("1"):
            synced.update(inodes)

    monkeypatch.setattr(
        os, "fsync", lambda file: record(os.fstat(file if isinstance(file, int) else file.fileno()).st_ino)
    )
    monkeypatch.delattr(os, "sync")  # It would wait for the files of every other program too.
    return synced


def inodes(store: FolderStore, *paths: str) -> set[int]:
    return {(store.root / path).stat().st_ino for path in paths}


@pytest.mark.parametrize("limit", [1, len(NAMES)], ids=["in turn", "concurrently"])
def test_files_are_synced_before_the_listing_exists(
    store: FolderStore, entries: list[ManifestEntry], monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr("loadbalancer.artifacts.disk.FLUSH_THREADS", limit)
    synced = record_syncs(monkeypatch, store)
    store.create("1", entries)
    assert inodes(store, "1/a", "1/b", "1", "1.listing") <= synced
    assert {content.stat().st_ino for content in store.root.glob("contents/*")} <= synced


def test_private_copies_are_synced_before_the_shared_marker_is_removed(
    store: FolderStore, entries: list[ManifestEntry], monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = record_syncs(monkeypatch, store)
    store.create("1", entries)
    store.share("1")
    synced.clear()
    store.unshare("1")
    assert inodes(store, "1/a", "1/b") <= synced


def test_failed_sync_leaves_no_version(
    store: FolderStore, entries: list[ManifestEntry], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_file: object) -> None:
        raise OSError(errno.EIO, "disk failure")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="disk failure"):
        store.create("1", entries)
    assert (store.list_names(), store.has("1")) == ([], False)
