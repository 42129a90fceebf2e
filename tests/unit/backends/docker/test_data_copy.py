"""Which files a new container gets from one that cannot start."""

import io
import tarfile
from contextlib import asynccontextmanager
from pathlib import PurePath
from types import SimpleNamespace

from loadbalancer.artifacts.folders.file_kinds import FileKind
from loadbalancer.backends.docker import engine_api
from loadbalancer.backends.docker.volumes.data_copy import copy_data
from loadbalancer.backends.docker.volumes.writable_layer import COPY_MARKER, ChangeKind
from loadbalancer.fleet.model.container_data import WrittenFile

DATA = ["/app/shop.db", "/app/shop.db-wal", "/app/store/CURRENT", "/app/store/000003.log"]
LEFTOVERS = ["/app/out.log", "/app/store/server.pid", "/app/store/cache/index"]


async def test_copy_has_the_data_with_its_journals_but_no_pid_file_or_cache(monkeypatch):
    copied = {}

    async def list_file_changes(docker, id):
        paths = ["/app", "/app/store", "/app/store/cache", *DATA, *LEFTOVERS]
        return [{"Path": path, "Kind": ChangeKind.ADDED} for path in paths]

    @asynccontextmanager
    async def open_archive(docker, id, path):
        async def iter_chunked(size):
            buffer = io.BytesIO()
            with tarfile.open(fileobj=buffer, mode="w") as archive:
                for file in (*DATA, *LEFTOVERS):
                    member = tarfile.TarInfo(str(PurePath(file).relative_to(PurePath(path).parent)))
                    member.size = len(file)
                    archive.addfile(member, io.BytesIO(file.encode()))
            yield buffer.getvalue()

        yield SimpleNamespace(content=SimpleNamespace(iter_chunked=iter_chunked))

    async def extract_archive(docker, id, directory, blocks):
        with tarfile.open(fileobj=io.BytesIO(b"".join([block async for block in blocks]))) as archive:
            for member in archive:
                copied[str(PurePath(directory, member.name))] = archive.extractfile(member).read().decode()

    for function in (list_file_changes, open_archive, extract_archive):
        monkeypatch.setattr(engine_api, function.__name__, function)

    files = [
        WrittenFile(PurePath("/app/shop.db"), FileKind.DATABASE, None),
        WrittenFile(PurePath("/app/store/CURRENT"), FileKind.DATABASE, PurePath("/app/store")),
    ]
    await copy_data(None, {"Id": "old", "Mounts": []}, "new", files, lambda: None)
    assert copied == {path: path for path in DATA} | {COPY_MARKER: "/app/shop.db\0/app/store\0"}
