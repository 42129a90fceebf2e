"""Copying static files from a folder or an image into the store."""

import asyncio
import io
import os
import tarfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.disk import DiskFullError
from loadbalancer.artifacts.static import store as static_store
from loadbalancer.artifacts.static import tree as static_tree
from loadbalancer.artifacts.static.manager import StaticCache, StaticFileManager
from loadbalancer.errors import BackendError
from loadbalancer.routing.static_plan import StaticPlan, StaticVersion
from tests.support.folders import write_files
from tests.support.static_files import copy_from_disk, make_version, read_files


@pytest.fixture
def cache(tmp_path: Path) -> Iterator[StaticCache]:
    with closing(StaticCache(tmp_path / "cache")) as opened:
        yield opened


@pytest.fixture
def manager(cache: StaticCache) -> StaticFileManager:
    return StaticFileManager(cache, "site", copy_from_disk)


@pytest.mark.parametrize("image", ["", "site:1"])
async def test_stores_only_visible_files_inside_the_directory(
    tmp_path: Path, manager: StaticFileManager, image: str
) -> None:
    files = {
        "a b%\n.txt": "a",
        "d/b": "b",
        ".env": "x",
        ".git/config": "x",
        ".well-known/c": "c",
        "empty": "",
    }
    site = write_files(tmp_path / "site", files)
    write_files(tmp_path, {"secret": "x", "site-other/secret": "x"})
    links = {
        "relative": "d/b",
        "absolute": f"{site}/d/b",
        "directory": "d",
        "out-and-in": "../site/d/b",
        "out": "../secret",
        "sibling": f"{site}-other/secret",
        "parent": "..",
        "through-link": "parent/secret",
        "hidden": ".env",
        "hidden-directory": ".git",
        "loop": "loop",
        "d/up": "..",
        "dangling": "nothing",
    }
    for name, target in links.items():
        (site / name).symlink_to(target)
    os.link(site / "d/b", site / "hard")
    os.mkfifo(site / "pipe")
    await manager.prepare(make_version(site, image))
    linked = dict.fromkeys(
        [b"/d/b", b"/relative", b"/absolute", b"/directory/b", b"/out-and-in", b"/hard"], b"b"
    )
    assert read_files(manager) == {b"/a b%\n.txt": b"a", b"/.well-known/c": b"c", b"/empty": b"", **linked}


@pytest.mark.parametrize("image", ["", "site:1"])
@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("missing", ErrorCode.STATIC_DIRECTORY_NOT_FOUND),
        ("file", ErrorCode.STATIC_DIRECTORY_NOT_FOUND),
        ("hidden", ErrorCode.STATIC_DIRECTORY_EMPTY),
    ],
)
async def test_rejects_missing_or_empty_directory(
    tmp_path: Path, manager: StaticFileManager, image: str, name: str, code: ErrorCode
) -> None:
    write_files(tmp_path, {"file": "x", "hidden/.gitkeep": ""})
    with pytest.raises(BackendError, match=name) as raised:
        await manager.prepare(make_version(tmp_path / name, image))
    assert raised.value.code is code
    assert not manager.store.has("v1")


@pytest.mark.parametrize("directory", ["../other", "link"])
async def test_rejects_directory_outside_the_folder(
    tmp_path: Path, manager: StaticFileManager, directory: str
) -> None:
    write_files(tmp_path, {"folder/a": "a", "other/secret": "x"})
    (tmp_path / "folder/link").symlink_to("../other")
    with pytest.raises(BackendError, match=directory):
        await manager.prepare(StaticVersion("v1", (("", directory),), folder=str(tmp_path / "folder")))


def test_hard_link_to_a_symlink_is_a_symlink() -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, kind, target in [
            (".env", tarfile.REGTYPE, ""),
            ("page", tarfile.REGTYPE, ""),
            ("hidden", tarfile.SYMTYPE, ".env"),
            ("hidden-copy", tarfile.LNKTYPE, "site/hidden"),
            ("dangling", tarfile.SYMTYPE, "nothing"),
            ("dangling-copy", tarfile.LNKTYPE, "site/dangling"),
            ("visible", tarfile.SYMTYPE, "page"),
            ("visible-copy", tarfile.LNKTYPE, "site/visible"),
        ]:
            member = tarfile.TarInfo(f"site/{name}")
            member.type, member.linkname = kind, target
            tar.addfile(member)
    archive.seek(0)
    tree = static_tree.read_archive(archive, "/site", lambda file: b"x 0")
    assert tree is not None
    assert set(dict(tree.list_files())) == {b"/page", b"/visible", b"/visible-copy"}


async def test_version_that_does_not_fit_leaves_no_files_behind(
    tmp_path: Path, manager: StaticFileManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    await manager.prepare(make_version(write_files(tmp_path / "v1", {"a": "old"})))
    writes = iter(range(2))

    def check_free_space(folder: Path, size: int) -> None:
        if next(writes, None) is None:
            raise DiskFullError("the disk is full")

    monkeypatch.setattr(static_store, "check_free_space", check_free_space)
    with pytest.raises(DiskFullError):
        await manager.prepare(make_version(write_files(tmp_path / "v2", {n: n for n in "bcd"}), key="v2"))
    assert len(os.listdir(manager.store.objects)) == 1
    await manager.prepare(make_version(tmp_path / "v1", key="v3"))
    assert read_files(manager) == read_files(manager, "v3") == {b"/a": b"old"}


def test_limits_the_paths_that_links_add(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(static_tree, "MAX_LINKED_PATHS", 100)
    links = {b"/r/%d/%b" % (n, name): b"../%d" % (n + 1) for n in range(12) for name in (b"a", b"b")}
    with pytest.raises(static_tree.TooManyLinksError):
        list(static_tree.StaticTree(b"/r", {b"/r/12/file": b"x 1"}, links).list_files())


def test_sparse_file_keeps_its_contents(manager: StaticFileManager) -> None:
    contents = bytes(600_000) + b"x" + bytes(600_000)
    manager.store.create()
    manager.store.write_manifest("v1", {b"/f": manager.store.add(io.BytesIO(contents))})
    assert read_files(manager) == {b"/f": contents}


async def test_copies_missing_versions_and_prunes_dropped_ones(
    tmp_path: Path, manager: StaticFileManager
) -> None:
    old, new, prepared = (
        make_version(write_files(tmp_path / key, {"shared": "same", "own": key}), key=key)
        for key in ("old", "new", "prepared")
    )
    await manager.prepare(old)
    await manager.prepare(prepared)
    manager.retain(StaticPlan("", new))
    async with asyncio.timeout(60):
        while manager.store.has("old"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await manager.close()
    assert read_files(manager, "new") == {b"/shared": b"same", b"/own": b"new"}
    assert read_files(manager, "prepared") == {b"/shared": b"same", b"/own": b"prepared"}
    assert len(os.listdir(manager.store.objects)) == 3
    await manager.close(remove=True)
    assert not manager.store.root.exists()


def test_running_load_balancers_never_share_a_cache(tmp_path: Path, cache: StaticCache) -> None:
    assert not cache.is_used
    root = cache.root
    with closing(StaticCache(root)) as second:
        assert second.root != root
    cache.close()
    with closing(StaticCache(root)) as restarted:
        assert restarted.is_used
        assert restarted.root == root
