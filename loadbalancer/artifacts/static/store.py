"""Content-addressed on-disk store for the static files of one service's versions.

    objects/DIGEST    one copy of each file that any version has
    KEY.manifest      a version's files, one per line: `DIGEST SIZE URL-PATH`, with the path percent-encoded

A line whose path has a mark in front, such as `stale:/app.js.gz`, records a fact about that file. Request
paths start with a slash, so no request can name such a line.

Requests are served from these copies and never from a version's own directory. A request path is only looked
up in a manifest, so it cannot name any other file, and a replica cannot change a file behind its ETag.
An object may be a hard link into the `contents/` of a `FolderStore`, which no program writes either.
Everything here blocks and may raise `OSError`.
"""

import hashlib
import os
import shutil
import unicodedata
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import IO
from urllib.parse import quote_from_bytes, unquote_to_bytes

from loadbalancer.artifacts.disk import READ_BLOCK_BYTES, check_free_space, flush_files
from loadbalancer.util import private_files

StaticManifest = dict[bytes, bytes]
"""Maps the decoded URL path of each file to `DIGEST SIZE`. Plain bytes are compact, and the garbage collector
does not have to visit them.
"""

DIGEST_CHARACTERS = 32
"""The number of hexadecimal digits of a file's SHA-256 that form its name and its ETag."""

STALE_MARK = b"stale:"
"""Marks a precompressed file whose contents are not those of its original."""

OWN_CHARSET_MARK = b"own-charset:"
"""Marks a file that declares a charset other than UTF-8."""

FindCopy = Callable[[str], str | None]
"""Returns the path of an immutable, flushed file that has this hexadecimal SHA-256, or None."""


def compute_value(file: IO[bytes]) -> bytes:
    """Return the manifest value of a file's contents, without storing them."""
    return format_value(*_hash_file(file))


def _hash_file(file: IO[bytes]) -> tuple[str, int]:
    hasher = hashlib.sha256()
    size = 0
    while block := file.read(READ_BLOCK_BYTES):
        hasher.update(block)
        size += len(block)
    return hasher.hexdigest(), size


def format_value(sha256: str, size: int) -> bytes:
    """Return the manifest value of a file with this hexadecimal digest."""
    return f"{sha256[:DIGEST_CHARACTERS]} {size}".encode()


def add_composed_names(manifest: StaticManifest) -> None:
    """Make each file whose name is decomposed, as macOS stores `é`, available under its NFC name too.

    The opposite direction would give every name a second spelling, which a `forward-auth` rule would miss.
    """
    for path in [path for path in manifest if not path.isascii()]:
        composed = unicodedata.normalize("NFC", path.decode(errors="surrogateescape"))
        manifest.setdefault(composed.encode(errors="surrogateescape"), manifest[path])


class StaticStore:
    """Stores files by content, and a manifest for each version, under one directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.objects = f"{root}/objects"
        self._unflushed: list[str] = []

    def has(self, key: str) -> bool:
        """Whether a version is stored. Its manifest is written last."""
        return os.path.exists(self._get_manifest_path(key))

    def create(self) -> None:
        """Create the store's directories if they are missing."""
        private_files.make_folder(Path(self.objects))

    def add(self, file: IO[bytes], find_copy: FindCopy | None = None) -> bytes:
        """Store the contents of a seekable file if they are new, and return its manifest value.

        Args:
            find_copy: Finds a file to link to, instead of writing another copy.

        Raises:
            DiskFullError: The file does not fit on the disk.
        """
        sha256, size = _hash_file(file)
        source = None if find_copy is None else find_copy(sha256)
        if (source is not None and self._link(source, sha256)) or self._has_object(sha256, size):
            return format_value(sha256, size)
        file.seek(0)
        return self._copy(file)

    def open(self, value: bytes) -> IO[bytes]:
        """Open the stored file that a manifest value names."""
        return open(self._get_object_path(value.decode()), "rb")

    def write_manifest(self, key: str, manifest: Mapping[bytes, bytes]) -> None:
        """Complete a version whose files have been added."""
        flush_files([*self._unflushed, self.objects])
        self._unflushed = []
        lines = [b"%b %b\n" % (value, quote_from_bytes(path).encode()) for path, value in manifest.items()]
        private_files.write_atomically(self._get_manifest_path(key), b"".join(lines))

    def read_manifest(self, key: str, similar: Mapping[bytes, bytes]) -> StaticManifest:
        """Return a version's manifest. Paths and values that also occur in `similar` share its memory."""
        shared = {item: item for item in chain(similar, similar.values())}
        return {shared.get(path, path): shared.get(value, value) for path, value in self._read_entries(key)}

    def prune(self, keys: Collection[str]) -> None:
        """Remove all versions but those in `keys`, and the files that no remaining version has."""
        kept = [key for key in keys if self.has(key)]
        self._unflushed = []
        if not kept:
            with suppress(FileNotFoundError):
                shutil.rmtree(self.root)
            return
        for file in self.root.glob("*.manifest"):
            if file.stem not in kept:
                file.unlink()
        self.remove_unused_files()

    def remove_unused_files(self) -> None:
        """Remove the files that belong to no stored version."""
        self._unflushed = []
        used: set[str] = set()
        for file in self.root.glob("*.manifest"):
            used.update(line[:DIGEST_CHARACTERS] for line in file.read_text().splitlines())
        with os.scandir(self.objects) as entries:
            for entry in entries:
                if entry.name not in used:
                    os.unlink(entry)

    def _link(self, source: str, sha256: str) -> bool:
        """Make an object a hard link to `source`, and return whether that was possible."""
        path = self._get_object_path(sha256)
        with suppress(FileNotFoundError):
            if os.path.samefile(source, path):
                return True
        temp_path = self._reserve_temp_path()
        try:
            os.link(source, temp_path)
        except OSError:  # It is on another file system, or has just been removed. A copy will do.
            return False
        with open(temp_path, "rb") as linked:
            if _hash_file(linked)[0] != sha256:
                return False
        os.replace(temp_path, path)
        return True

    def _copy(self, file: IO[bytes]) -> bytes:
        """Store a file under the digest of what is written, because a replica may just have changed it."""
        hasher = hashlib.sha256()
        size = 0
        temp_path = self._reserve_temp_path()
        with open(temp_path, "xb") as copy:
            while block := file.read(READ_BLOCK_BYTES):
                hasher.update(block)
                size += len(block)
                self._write(copy, block)
            copy.truncate(size)
        path = self._get_object_path(hasher.hexdigest())
        os.replace(temp_path, path)
        self._unflushed.append(path)
        return format_value(hasher.hexdigest(), size)

    def _reserve_temp_path(self) -> str:
        path = f"{self.objects}/new"
        with suppress(FileNotFoundError):  # A leftover may be a hard link, which must not be written through.
            os.unlink(path)
        return path

    def _get_object_path(self, digest: str) -> str:
        return f"{self.objects}/{digest[:DIGEST_CHARACTERS]}"

    def _write(self, copy: IO[bytes], block: bytes) -> None:
        if block == bytes(len(block)):  # A sparse file stays sparse.
            copy.seek(len(block), os.SEEK_CUR)
        else:
            check_free_space(self.root, len(block))
            copy.write(block)

    def _has_object(self, digest: str, size: int) -> bool:
        try:  # A power failure may have truncated a file that was not flushed yet.
            return os.stat(self._get_object_path(digest)).st_size == size
        except FileNotFoundError:
            return False

    def _read_entries(self, key: str) -> Iterator[tuple[bytes, bytes]]:
        with self._get_manifest_path(key).open("rb") as file:
            for line in file:
                value, _, path = line[:-1].rpartition(b" ")
                yield unquote_to_bytes(path) if b"%" in path else path, value

    def _get_manifest_path(self, key: str) -> Path:
        return self.root / f"{key}.manifest"
