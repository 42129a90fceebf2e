"""Freezes and thaws a backup file.

The manifest is frozen as `backup.json`, with placeholders. The code and the data before it are frozen byte
for byte as `backup.gz`, because the manifest has their digests and offsets. Only the manifest's own digest
and offset come after it.

Images are too large for that. They are left out, and the thaw puts in images that the test has built anew.
"""

import gzip
import hashlib
import json
import tarfile
from collections.abc import Callable, Mapping
from io import BytesIO
from pathlib import Path
from typing import Any

from loadbalancer.artifacts.backup.file import BackupWriter
from loadbalancer.artifacts.image import read_saved_image
from tests.support.frozen.documents import read_document, write_document


def freeze_backup(file: Path, folder: Path, values: Mapping[str, str]) -> None:
    with tarfile.open(file) as archive:
        member = archive.getmember("manifest.json")
        manifest = json.load(archive.extractfile(member))
        after_blobs = next(other.offset for other in archive if not other.name.startswith("blobs/"))

    # One layer of each image stays in the manifest, to show the fields of a layer.
    start = after_blobs if manifest["images"] else 0
    for image in manifest["images"].values():
        del image["layers"][1:]
    _move_segments(manifest, -start)

    write_document(folder / "backup.json", manifest, values)
    (folder / "backup.gz").write_bytes(gzip.compress(file.read_bytes()[start : member.offset], mtime=0))


def _move_segments(manifest: dict[str, Any], distance: int) -> None:
    for archive in manifest.get("data", {}).values():
        for segment in archive["segments"]:
            segment["offset"] += distance


def _add_images(manifest: dict[str, Any], docker: Callable[..., object], scratch: Path) -> bytes:
    """Return the members with the blobs of a manifest's images, and enter their digests and sizes in it."""
    stream = BytesIO()
    writer = BackupWriter(stream)
    for image_id, frozen in manifest["images"].items():
        docker("save", f"--output={scratch}", image_id)
        with tarfile.open(scratch) as archive:
            image, files = read_saved_image(archive, None, ())
            for blob in (image.config, *image.layers):
                writer.add_blob(blob, files[blob.digest])

        frozen["config"] = image.config.model_dump(include={*frozen["config"]})
        frozen["layers"] = [layer.model_dump(include={*frozen["layers"][0]}) for layer in image.layers]

    _move_segments(manifest, writer.size)
    return stream.getvalue()


def thaw_backup(
    folder: Path, file: Path, values: Mapping[str, str], docker: Callable[..., object] | None = None
) -> Path:
    """Write a frozen backup to `file`, and return that.

    Args:
        docker: Runs a command on the engine that has the backup's images. Without it, the file lacks them.
    """
    start = gzip.decompress((folder / "backup.gz").read_bytes())
    manifest = read_document(folder / "backup.json", values)
    if docker is not None:
        start = _add_images(manifest, docker, file) + start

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
