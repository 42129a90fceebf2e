"""Refuses a folder with more levels than an upload may have, before a recursive walk would overflow."""

import os
from collections.abc import Iterator
from pathlib import Path

from loadbalancer.artifacts.manifest import MAX_PATH_DEPTH


class DeepFolderError(ValueError):
    """A folder has too many levels of directories."""


def check_depth(top: Path, directory: Path) -> None:
    """Raise `DeepFolderError` if `directory` is too far below `top`."""
    parts = directory.parts[len(top.parts) :]
    if len(parts) > MAX_PATH_DEPTH:
        raise DeepFolderError(
            f"{top.joinpath(*parts[:3])} nests directories more than {MAX_PATH_DEPTH} levels deep; move it "
            "out of the folder"
        )


def walk_folder(top: Path) -> Iterator[tuple[Path, list[str], list[str]]]:
    """Like `os.walk`, but raise `DeepFolderError` at a directory that is too deep."""
    for parent, directories, names in os.walk(top):
        directory = Path(parent)
        check_depth(top, directory)
        yield directory, directories, names
