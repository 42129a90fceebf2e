"""A new persistent path gets all that the running version has there, whatever the files are called."""

import io
import os
import tarfile
from pathlib import Path

import pytest

from tests.support.file_trees import make_tree, pack_tree, read_tree
from tests.support.version_folders import VersionFolders


@pytest.mark.parametrize("seed", range(5))
async def test_next_version_sees_the_same_tree(tmp_path: Path, seed: int) -> None:
    tree = make_tree(seed, owners=(os.getuid(),))
    folders = VersionFolders(tmp_path)
    running = await folders.serve({})
    with tarfile.open(fileobj=io.BytesIO(pack_tree(tree, "data"))) as archive:
        archive.extraction_filter = lambda member, _: member  # The argument `filter` needs Python 3.11.4.
        archive.extractall(folders.root / running, numeric_owner=True)

    await folders.persist(["data/"], running)
    folder = await folders.start(await folders.upload())
    await folders.stop(running)

    with tarfile.open(tmp_path / "seen.tar", "w") as archive:
        archive.add((folder / "data").resolve(), "data")
    with tarfile.open(tmp_path / "seen.tar") as archive:
        assert read_tree(archive) == tree
