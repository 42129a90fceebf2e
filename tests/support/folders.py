"""Creates folders and Git repositories to deploy."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from loadbalancer.artifacts.file_selection import build_manifest


def write_files(folder: Path, files: Mapping[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def git(folder: Path, *words: str) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    subprocess.run(["git", *words], cwd=folder, env=environ, check=True, capture_output=True)


def uploaded_paths(folder: Path) -> set[str]:
    return {entry.path for entry in build_manifest(folder)}


def add_missing_submodule(repository: Path, name: str) -> None:
    git(repository, "init")
    git(repository, "update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},{name}")
    (repository / name).mkdir()


def commit_all(repository: Path) -> None:
    git(repository, "init")
    git(repository, "add", "--all")
    git(repository, "-c", "user.name=a", "-c", "user.email=a@example.org", "commit", "--message", "a")
