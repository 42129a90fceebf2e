"""Freezes and thaws a backup file.

The manifest is frozen as `backup.json`, with placeholders. The code and the data before it are frozen byte
for byte as `backup.gz`, because the manifest has their digests and offsets. Only the manifest's own digest
and offset come after it.
"""

import gzip
import hashlib
import json
import tarfile
from collections.abc import Mapping
from io import BytesIO
from pathlib import Path

from tests.support.frozen.documents import read_document, write_document


def freeze_backup(file: Path, folder: Path, values: Mapping[str, str]) -> None:
    with tarfile.open(file) as archive:
        member = archive.getmember("manifest.json")
        write_document(folder / "backup.json", json.load(archive.extractfile(member)), values)

    (folder / "backup.gz").write_bytes(gzip.compress(file.read_bytes()[: member.offset], mtime=0))


def thaw_backup(folder: Path, file: Path, values: Mapping[str, str]) -> Path:
    start = gzip.decompress((folder / "backup.gz").read_bytes())
    manifest = read_document(folder / "backup.json", values)

    text = json.dumps(manifest).encode()
    members = {
        "manifest.json": text,
        "manifest.sha256": f"sha256:{hashlib.sha256(text).hexdigest()}".encode(),
    }
    if manifest.get("data"):
        members["manifest.offset"] = str(len(start)).encode()

    # `tarfile` would pad the archive, and a reader finds the offset by its distance from the end.
    stream = BytesIO()
    for name, content in members.items():
        header = tarfile.TarInfo(name)
        header.size = len(content)
        stream.write(header.tobuf() + content + bytes(-len(content) % tarfile.BLOCKSIZE))

    file.write_bytes(start + stream.getvalue() + bytes(2 * tarfile.BLOCKSIZE))
    return file
