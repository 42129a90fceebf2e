"""Persistent paths in version folders, without replicas."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest
from pydantic import ValidationError

from loadbalancer.artifacts.folder_manager import FolderManager
from loadbalancer.config.data_options import DataOptions
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BackendError
from tests.support.folders import write_files


@pytest.mark.parametrize("paths", [["/srv/db"], ["../db"], ["."], ["*.db"], ["a\0"], ["data", "data/db"]])
def test_invalid_paths_are_rejected(paths: list[str]) -> None:
    with pytest.raises(ValidationError):
        DataOptions.model_validate({"persist": paths})


def test_uploaded_and_older_copies_never_replace_the_data(tmp_path: Path) -> None:
    code = write_files(tmp_path / "code", {"data/app.db": "uploaded"})

    async def read(name: str) -> str:
        async with FolderManager(tmp_path / "folders", tuple).use(name) as folder:
            return (folder / "data/app.db").read_text()

    async def check() -> None:
        folders = FolderManager(tmp_path / "folders", tuple)
        folders.retain(())
        older, current, newer = [await folders.copy(code) for _ in range(3)]
        (folders.root / current / "data/app.db").write_text("live")
        await folders.persist(["data/app.db"], current)
        assert [await read(name) for name in (newer, older, current)] == ["live"] * 3

        shutil.rmtree(folders.root / current)
        with pytest.raises(BackendError) as raised:
            await read(newer)
        assert raised.value.code is ErrorCode.FOLDER_NOT_FOUND

    asyncio.run(check())


async def test_comparison_finds_hidden_and_unlinked_paths(tmp_path: Path) -> None:
    code = write_files(tmp_path / "code", {"app.py": ""})
    folders = FolderManager(tmp_path / "folders", tuple)
    folders.retain(())
    older, current = [await folders.copy(code) for _ in range(2)]
    write_files(folders.root / older, {"data/app.db": "real"})
    write_files(folders.root / current, {"data/app.db": "fresh", "data/photo.jpg": ""})
    os.utime(folders.root / f"{current}.listing", (0, 0))
    await folders.persist(["data/app.db"], current)

    rollback = await folders.compare_data(current, older, ["data/app.db"], ())
    assert rollback.shadowed == ["data/app.db"]
    assert rollback.written == ["data/photo.jpg"]
    assert (await folders.compare_data(current, "", (), ())).unlinked == ["data/app.db"]
