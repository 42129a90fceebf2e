"""Stores and reads the static files of a version."""

import asyncio
import os
import tarfile
from pathlib import Path
from typing import IO

from loadbalancer.artifacts.static.manager import StaticFileManager
from loadbalancer.routing.static_plan import StaticVersion


async def copy_from_disk(version: StaticVersion, path: str, archive: IO[bytes]) -> str | None:
    """Stand in for an image whose file system is that of this machine."""
    return await asyncio.to_thread(write_archive, path, archive)


def write_archive(path: str, archive: IO[bytes]) -> str | None:
    if not os.path.exists(path):
        return None
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.add(path, os.path.basename(path))
    return path


def make_version(directory: Path, image: str = "", key: str = "v1") -> StaticVersion:
    return StaticVersion(key, (("", str(directory)),), image)


def read_files(manager: StaticFileManager, key: str = "v1") -> dict[bytes, bytes]:
    objects = Path(manager.store.objects)
    manifest = manager.store.read_manifest(key, {})
    return {path: (objects / value.split()[0].decode()).read_bytes() for path, value in manifest.items()}
