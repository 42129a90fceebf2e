"""Reads a directory of static files, from the disk or from a tar archive, and selects the files to serve.

Hidden files and those with secrets are left out, and so is anything that is neither a regular file nor a
symlink. Symlinks are resolved among the files that were read, never through the file system, so none leads
out of the directory.
"""

import os
import posixpath
import stat
import tarfile
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from loadbalancer.artifacts.backup.recognition import is_backup
from loadbalancer.artifacts.withheld_files import WithheldFiles, has_config_name
from loadbalancer.config.values.htpasswd import is_htpasswd

StoreFile = Callable[[IO[bytes]], bytes]
"""Stores a file's contents and returns its manifest value."""

MAX_LINK_DEPTH = 16
"""Maximum number of symlinks in one path."""

MAX_LINKED_PATHS = 1_000_000
"""Maximum number of paths that symlinks may add. Nested links to directories multiply each other."""

_INSPECTED_BYTES = 4096

_TEXTURE_MAGIC = bytes.fromhex("86168796f6d69636")

_ASSET_SUFFIXES = tuple(b".html .css .js .json .map .png .jpg .webp .avif .svg .woff2 .br .gz .zst".split())
"""An unchanged file of these types is not opened again. Any other may be a users file that a release before
2.0 has stored.
"""


class TooManyLinksError(Exception):
    """The symlinks of a directory expand to more than `MAX_LINKED_PATHS` paths."""


def is_hidden(name: bytes) -> bool:
    """Return whether a file or directory with this name is never served."""
    return name.startswith(b".") and name != b".well-known"


@dataclass
class StaticTree:
    """The files and symlinks of a directory, by their absolute path in the image or on the disk.

    Args:
        root: The directory's absolute path, without symlinks and without a trailing slash.
        files: The manifest value of each regular file.
        links: The target of each symlink.
        skipped_links: The symlinks that `list_files` left out.
    """

    root: bytes
    files: dict[bytes, bytes] = field(default_factory=dict)
    links: dict[bytes, bytes] = field(default_factory=dict)
    skipped_links: set[bytes] = field(default_factory=set)

    def list_files(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (path below the root with a leading slash, manifest value) for each file to serve.

        Raises:
            TooManyLinksError: The symlinks expand to too many paths.
        """
        children: defaultdict[bytes, dict[bytes, None]] = defaultdict(dict)
        for path in (*self.files, *self.links):
            while path != self.root:
                path, _, name = path.rpartition(b"/")
                children[path][name] = None

        budget = sum(map(len, children.values())) + MAX_LINKED_PATHS
        pending: list[tuple[bytes, tuple[bytes, ...]]] = [(b"", (self.root,))]
        while pending:
            url, ancestors = pending.pop()
            for name in children[ancestors[-1]]:
                budget -= 1
                if budget < 0:
                    raise TooManyLinksError

                path = b"%b/%b" % (ancestors[-1], name)
                target = self._resolve(path) if path in self.links else path
                if target in self.files:
                    yield b"%b/%b" % (url, name), self.files[target]
                elif target in children and target not in ancestors:
                    pending.append((b"%b/%b" % (url, name), (*ancestors, target)))
                else:
                    self.skipped_links.add(path)

    def _resolve(self, path: bytes) -> bytes:
        """Return `path` with all symlinks replaced by their targets. A loop gives a path that has no file."""
        resolved, remaining, depth = b"", path.split(b"/")[::-1], 0
        while remaining:
            name = remaining.pop()
            if name == b"..":
                resolved = resolved.rpartition(b"/")[0]
            elif (target := self.links.get(b"%b/%b" % (resolved, name))) is not None:
                if (depth := depth + 1) > MAX_LINK_DEPTH:
                    return b"/."
                resolved = b"" if target.startswith(b"/") else resolved
                remaining += target.split(b"/")[::-1]
            elif name not in (b"", b"."):
                resolved += b"/" + name
        return resolved


def read_directory(
    directory: str,
    store: StoreFile,
    withheld: Iterable[Path] = (),
    stored: Mapping[bytes, bytes] | None = None,
) -> StaticTree:
    """Store the files of a directory on the disk. `directory` must be a real path. May raise `OSError`.

    Args:
        withheld: The configuration and secret files that the caller knows of.
        stored: The manifest values of the files that are known to be stored already, by absolute path.
    """
    tree = StaticTree(os.fsencode(directory).rstrip(b"/"))
    paths = {}
    pending = [tree.root + b"/"]
    while pending:
        with os.scandir(pending.pop()) as entries:
            for entry in entries:
                if is_hidden(entry.name):
                    continue
                if entry.is_symlink():
                    tree.links[entry.path] = os.readlink(entry.path)
                elif entry.is_dir():
                    pending.append(entry.path)
                elif entry.is_file():
                    paths[os.fsdecode(entry.path[len(tree.root) + 1 :])] = entry.path
    for name in WithheldFiles(Path(directory), withheld).select(paths):
        del paths[name]

    for path in paths.values():
        if stored and path in stored and path.endswith(_ASSET_SUFFIXES):
            tree.files[path] = stored[path]
            continue
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            if stat.S_ISREG(os.fstat(file.fileno()).st_mode) and not _has_secrets(path, file):
                tree.files[path] = stored[path] if stored and path in stored else store(file)
    return tree


def read_archive(archive: IO[bytes], directory: str, store: StoreFile) -> StaticTree | None:
    """Store the files in the tar archive of an image's directory, whose names start with its last segment.
    Return None if `directory` is not a directory. May raise `OSError` and `tarfile.TarError`.
    """
    tree = StaticTree(os.fsencode(directory).rstrip(b"/"))
    parent = posixpath.dirname(directory)
    symlinks: dict[str, str] = {}

    with tarfile.open(fileobj=archive, mode="r:") as tar:
        for member in tar:
            if member.issym():
                symlinks[member.name] = member.linkname
            elif member.islnk() and member.linkname in symlinks:  # `extractfile` would follow it.
                symlinks[member.name] = symlinks[member.linkname]

            path = os.fsencode(posixpath.normpath(posixpath.join(parent, member.name))).rstrip(b"/")
            if path == tree.root and not member.isdir():
                return None
            if not path.startswith(tree.root + b"/") or any(
                map(is_hidden, path[len(tree.root) :].split(b"/"))
            ):
                continue
            if has_config_name(member.name):
                continue

            if member.name in symlinks:
                tree.links[path] = os.fsencode(symlinks[member.name])
            elif (file := tar.extractfile(member)) is not None and not _has_secrets(path, file):
                tree.files[path] = store(file)  # A regular file, or a hard link to one.

    return tree


def _has_secrets(path: bytes, file: IO[bytes]) -> bool:
    """Recognize a users file, an env file or a backup, although no configuration may name it."""
    start = file.read(_INSPECTED_BYTES)
    file.seek(0)

    # The textures of Babylon.js have the same extension.
    is_env_file = path.lower().endswith(b".env") and not start.startswith(_TEXTURE_MAGIC)
    return is_env_file or is_htpasswd(start) or is_backup(file)
