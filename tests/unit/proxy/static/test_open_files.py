"""Reading large static files from the page cache, without a thread."""

import os
from pathlib import Path

import pytest

from loadbalancer.proxy.core import file_channel
from loadbalancer.proxy.static import open_files
from loadbalancer.proxy.static.open_files import MappedFile, OpenFiles
from tests.support.proxy.static_rig import static_rig, wait_until

CONTENTS = os.urandom(3 * file_channel.BLOCK_BYTES + 5)


def test_unread_and_missing_parts_are_not_cached(tmp_path: Path) -> None:
    (tmp_path / "sparse").touch()
    os.truncate(tmp_path / "sparse", 1 << 30)
    file = MappedFile(str(tmp_path / "sparse"))
    try:
        assert not file.is_cached((1 << 29) + 1, 10_000)
        assert not file.is_cached(1 << 30, 1)
    finally:
        file.close()


async def test_open_files_are_limited_and_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []
    closed: list[str] = []

    class RecordedFile:
        def __init__(self, path: str) -> None:
            self.path = path
            opened.append(path)

        def close(self) -> None:
            closed.append(self.path)

    monkeypatch.setattr(open_files, "MappedFile", RecordedFile)
    monkeypatch.setattr(open_files, "MAX_OPEN_FILES", 1)
    monkeypatch.setattr(open_files, "OPEN_SECONDS", 0)
    files = OpenFiles()
    assert [files.get(path) for path in "aab"] == [None, None, None]
    await wait_until(lambda: closed)
    files.get("b")
    await wait_until(lambda: len(closed) == 2)
    assert opened == closed == ["a", "b"]


@pytest.mark.parametrize("cached_blocks", [0, 2, 4])
async def test_only_cached_parts_are_read_without_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cached_blocks: int
) -> None:
    cached_end = cached_blocks * file_channel.BLOCK_BYTES
    read_block = file_channel._read_block
    read_in_threads: list[int] = []

    def record_read(path: str, offset: int, size: int) -> bytes:
        read_in_threads.append(offset)
        return read_block(path, offset, size)

    monkeypatch.setattr(file_channel, "_read_block", record_read)
    monkeypatch.setattr(file_channel, "CACHE_CHECK_BYTES", file_channel.BLOCK_BYTES)
    monkeypatch.setattr(MappedFile, "is_cached", lambda self, offset, size: offset + size <= cached_end)
    async with static_rig(tmp_path, {"/big": CONTENTS}) as site:
        (stored,) = (tmp_path / "objects").iterdir()
        file = MappedFile(str(stored))
        monkeypatch.setattr(OpenFiles, "get", lambda self, path: file)
        try:
            assert await site.fetch("/big", {"Range": "bytes=7-"}) == CONTENTS[7:]
        finally:
            file.close()
    starts = [7, *range(7 + file_channel.FIRST_BLOCK_BYTES, len(CONTENTS), file_channel.BLOCK_BYTES)]
    assert read_in_threads == {0: starts, 2: starts[2:], 4: []}[cached_blocks]
