"""The version folders of one service on a real disk, without replicas."""

import os
from collections.abc import Mapping
from pathlib import Path
from tempfile import mkdtemp

from loadbalancer.artifacts.folders.data_comparison import DataRules, FolderData
from loadbalancer.artifacts.folders.manager import FolderManager
from tests.support.folders import write_files


class VersionFolders:
    """Plays the deployments and the replicas of the service `name`, whose siblings share `directory`."""

    def __init__(self, directory: Path, name: str = "shop") -> None:
        self._directory = directory
        self.used: set[str] = set()
        """The folders in which a replica is supposed to run."""
        self.entries: list[str] = []
        self.manager = FolderManager(directory / name, self.used.copy, locate_service=directory.joinpath)
        self.manager.get_persist = lambda: self.entries
        self.manager.retain(())
        self.root = self.manager.root

    async def upload(self, files: Mapping[str, str] | None = None) -> str:
        code = write_files(Path(mkdtemp(dir=self._directory)), {"app.py": "", **(files or {})})
        name = await self.manager.copy(code)

        # The clock of a file system is too coarse to order the build and the writes that follow at once.
        await self.manager.mark_built(name)
        os.utime(self.root / f"{name}.built", (1, 1))
        return name

    async def start(self, name: str) -> Path:
        """Return the path of a folder, as a starting replica finds it."""
        async with self.manager.use(name) as folder:
            self.used.add(name)
            return folder

    async def serve(self, written: Mapping[str, str], uploaded: Mapping[str, str] | None = None) -> str:
        """Start a new version, which writes files, and return the name of its folder."""
        name = await self.upload(uploaded)
        write_files(await self.start(name), written)
        return name

    async def stop(self, name: str) -> None:
        self.used.discard(name)
        await self.end_job(name)

    async def end_job(self, name: str) -> None:
        self.manager.release(name)
        await self.manager._cleanup_tasks.join()

    async def persist(self, entries: list[str], current: str = "") -> None:
        self.entries = entries
        await self.manager.persist(entries, current)

    async def compare(self, running: str, entries: list[str], new: str = "") -> FolderData:
        return await self.manager.compare_data(running, new, DataRules(entries))


def read_files(directory: Path) -> dict[str, str]:
    """Return the text of each file below `directory`, by relative path."""
    files = filter(Path.is_file, directory.resolve().rglob("*"))
    return {str(file.relative_to(directory.resolve())): file.read_text() for file in files}
