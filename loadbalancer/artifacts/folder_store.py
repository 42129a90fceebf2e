"""Content-addressed on-disk store for version folders.

    contents/DIGEST.KIND    one copy of each file that has been uploaded and that a manifest lists
    NAME/                   a version folder
    NAME.listing            its manifest; a folder without one is incomplete
    NAME.shared             exists while the folder's files may be hard links into contents/
    NAME.built              was written when the commands that prepare the folder ended

`persistent_paths` and `data_merge` describe the other files.

Programs modify their files: `npm install` its lock file, SQLite its database. With hard links, such a write
would change every version. A folder therefore has private copies while in use, and hard links only while
idle. The folder of a service that only serves static files starts out idle.
"""

import errno
import filecmp
import os
import shutil
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from loadbalancer.artifacts.disk import check_free_space, flush_files, read_blocks
from loadbalancer.artifacts.manifest import ManifestEntry, encode_manifest, list_folders, read_manifest
from loadbalancer.artifacts.uploads import CorruptedUploadError, compute_blob
from loadbalancer.util import private_files

PERSISTENT_DIRECTORY = "persistent"

_LINK_UNSUPPORTED_ERRNOS = (errno.EMLINK, errno.EPERM, errno.EOPNOTSUPP)
"""The file system does not support hard links, or the file has reached its link limit."""


class FolderStore:
    """Stores version folders under one root directory. All methods block and may raise `OSError`."""

    def __init__(self, root: Path) -> None:
        self.root = root.resolve()
        self._contents = self.root / "contents"

    def list_names(self) -> list[str]:
        """Return the sorted names of all version folders, including those whose creation did not finish."""
        return sorted(path.name for path in self.root.glob("[0-9]*") if path.is_dir())

    def has(self, name: str) -> bool:
        """Whether a version folder exists and has its manifest file, which is written last."""
        return self._get_manifest_path(name).exists() and (self.root / name).is_dir()

    def pin(self, name: str) -> None:
        """Record that a folder holds persistent data. It is then neither removed nor deduplicated."""
        private_files.write_atomically(self.root / f"{name}.pinned", b"")

    def _is_pinned(self, name: str) -> bool:
        return (self.root / f"{name}.pinned").exists()

    def mark_built(self, name: str) -> None:
        (self.root / f"{name}.built").touch()

    def read_build_time(self, name: str) -> int:
        """Return when a folder was built, or else when it was created, in nanoseconds."""
        marker = self.root / f"{name}.built"
        return (marker if marker.exists() else self._get_manifest_path(name)).stat().st_mtime_ns

    def is_unchanged(self, name: str, entry: ManifestEntry) -> bool:
        """Return whether a file of a version folder still has its uploaded contents."""
        with (self.root / name / entry.path).open("rb") as file:
            return compute_blob(read_blocks(file, entry.size + 1)).digest == entry.digest

    def list_metadata_files(self, name: str) -> list[Path]:
        """Return the files that a copy of a version folder needs, in the order in which to write them."""
        return [self.root / f"{name}.built", self._get_manifest_path(name)]

    def find_missing(self, entries: Sequence[ManifestEntry]) -> list[int]:
        """Return the indices of the manifest entries whose contents are not stored yet. Identical files are
        reported only once.
        """
        indices = {
            self._get_content_path(entry): index for index, entry in enumerate(entries) if entry.is_file
        }
        return [index for content, index in indices.items() if not os.path.exists(content)]

    def matches(self, name: str, entries: Sequence[ManifestEntry]) -> bool:
        """Return whether a version folder was created with the same files as `entries` list."""
        stored = {(entry.path, entry.kind, entry.digest) for entry in self.read_entries(name)}
        return stored == {(entry.path, entry.kind, entry.digest) for entry in entries if entry.is_file}

    def find_content(self, sha256: str) -> str | None:
        """Return the path of the stored file with this hexadecimal digest, or None. It is never written."""
        paths = (f"{self._contents}/{sha256}.{kind}" for kind in ("file", "program"))
        return next(filter(os.path.exists, paths), None)

    def add(self, files: Iterable[tuple[ManifestEntry, Iterable[bytes]]]) -> None:
        """Verify the contents of each file against its digest, and add them to the store.

        Raises:
            CorruptedUploadError: The contents do not match the digest.
            DiskFullError: A file does not fit on the disk.
        """
        private_files.make_folder(self.root)
        self._contents.mkdir(exist_ok=True)
        temp_file = self._contents / "new"
        temp_file.unlink(missing_ok=True)  # A killed process may have left it behind.
        try:
            for entry, contents in files:
                check_free_space(self.root, entry.size)
                if not _write_verified(temp_file, entry, contents):
                    raise CorruptedUploadError(f"{entry.path!r} changed during the upload; deploy again")
                temp_file.replace(self._get_content_path(entry))
        finally:
            temp_file.unlink(missing_ok=True)

    def create(self, name: str, entries: Sequence[ManifestEntry], *, is_idle: bool = False) -> None:
        """Create a version folder from validated manifest entries. The contents of all files must already be
        stored.

        A file that is the same as in the newest folder keeps its modification time, so that HTTP caches stay
        valid. Any other file gets the current time, even if an older folder has the same contents.

        Raises the same errors as `add`, and leaves no partial folder behind.

        Args:
            is_idle: No program is expected to run in the folder, so it gets hard links instead of copies.
        """
        private_files.make_folder(self.root)
        # An idle folder needs this space too, as soon as a build command runs in it.
        check_free_space(self.root, sum(entry.size for entry in entries))
        previous_times = self._read_latest_times()
        top = self.root / name
        top.mkdir()
        try:
            if is_idle:
                private_files.write_atomically(self._get_marker_path(name), b"")
            for folder in list_folders(entries):
                os.mkdir(f"{top}/{folder}")
            files = {f"{top}/{entry.path}": entry for entry in entries if entry.is_file}
            create_file = self._link if is_idle else self._copy
            if damaged := [entry for path, entry in files.items() if not create_file(entry, path)]:
                for content in {*map(self._get_content_path, damaged)}:
                    os.unlink(content)
                raise CorruptedUploadError(
                    f"the stored copy of {damaged[0].path!r} was corrupted; deploy again"
                )
            for entry in entries:  # Symlinks come last, so that nothing is written through one.
                if entry.kind == "link":
                    os.symlink(entry.target, f"{top}/{entry.path}")
            times: dict[str, int] = {}
            # Links have no times of their own. `unshare` will give their copies the current time.
            for path, entry in () if is_idle else files.items():
                if mtime_ns := previous_times.get((entry.path, entry.digest)):
                    os.utime(path, ns=(mtime_ns, mtime_ns))
                times[entry.path] = mtime_ns or os.stat(path).st_mtime_ns
            entries = [replace(entry, mtime_ns=times.get(entry.path, 0)) for entry in entries]
            flush_files([*files])
            private_files.write_atomically(self._get_manifest_path(name), b"".join(encode_manifest(entries)))
        except BaseException:
            self.remove(name)
            raise

    def restore_contents(self, name: str) -> list[ManifestEntry]:
        """Return the entries from which `create` can make a version folder again, as it was uploaded.

        A backup has the folder, but not the stored contents. Those are then taken from the folder, with any
        change that its build has made. Raises the same errors as `add`.
        """
        with self._get_manifest_path(name).open("rb") as file:
            entries = {entry.path: entry for entry in read_manifest(file)}

        present = {entry.path for entry, _, _ in self._list_files(name)}
        for entry in self.read_entries(name):
            if os.path.exists(self._get_content_path(entry)):
                continue
            if entry.path not in present:
                del entries[entry.path]
                continue

            with (self.root / name / entry.path).open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                digest = compute_blob(read_blocks(file, size)).digest
                entries[entry.path] = replace(entry, digest=digest, size=size)
                file.seek(0)
                self.add([(entries[entry.path], read_blocks(file, size))])
        return list(entries.values())

    def share(self, name: str) -> None:
        """Save disk space by replacing a version folder's unmodified files with hard links to the copies in
        `contents/`.
        """
        if self.is_shared(name) or self._is_pinned(name) or not self.has(name):
            return
        private_files.write_atomically(self._get_marker_path(name), b"")
        for entry, path, status in self._list_files(name):
            content = self._get_content_path(entry)
            try:
                if status.st_mode == os.stat(content).st_mode and filecmp.cmp(path, content, shallow=False):
                    os.link(content, temp_file := self._reserve_temp_path(name))
                    temp_file.replace(path)
            except OSError as error:
                if error.errno not in (*_LINK_UNSUPPORTED_ERRNOS, errno.ENOENT, errno.EACCES):
                    raise

    def is_shared(self, name: str) -> bool:
        """Whether a version folder's files may be hard links to shared copies. If so, `unshare` must be
        called before a program runs in the folder.
        """
        return self._get_marker_path(name).exists()

    def unshare(self, name: str) -> None:
        """Replace a folder's hard links with private copies."""
        linked = [path for _, path, status in self._list_files(name) if status.st_nlink > 1]
        for path in linked:
            shutil.copy(path, temp_file := self._reserve_temp_path(name))
            temp_file.replace(path)
        flush_files(linked)
        self._get_marker_path(name).unlink()

    def remove(self, name: str) -> None:
        """Remove a folder, including the files that programs created in it, unless it is pinned."""
        if self._is_pinned(name):
            return
        for file in (
            self.root / f"{name}.built",
            self.root / f"{name}.linked",
            self.root / f"{name}.merged",
            self._get_manifest_path(name),
            self._get_marker_path(name),
            self._reserve_temp_path(name),
        ):
            file.unlink(missing_ok=True)
        for parent, folders, _ in os.walk(self.root / name):
            for folder in folders:  # Some tools create read-only directories.
                if not os.path.islink(path := f"{parent}/{folder}"):
                    os.chmod(path, stat.S_IRWXU)
        shutil.rmtree(self.root / name)

    def collect_garbage(self) -> None:
        """Remove the stored file contents that no version folder lists. If no version folder is left, remove
        the whole root directory, unless it holds persistent data.
        """
        if not (names := self.list_names()) and not (self.root / PERSISTENT_DIRECTORY).exists():
            shutil.rmtree(self.root)
            return
        referenced = {
            self._get_content_path(entry)
            for name in names
            if self.has(name)
            for entry in self.read_entries(name)
        }
        for content in self._contents.glob("*"):
            if str(content) not in referenced:
                content.unlink()

    def _read_latest_times(self) -> dict[tuple[str, str], int]:
        """Return a mapping from (path, digest) to modification time in nanoseconds for the files in the most
        recently stored folder.
        """
        names = [name for name in self.list_names() if self.has(name)]
        if not names:
            return {}
        latest = max(names, key=lambda name: self._get_manifest_path(name).stat().st_mtime_ns)
        return {(entry.path, entry.digest): entry.mtime_ns for entry in self.read_entries(latest)}

    def _copy(self, entry: ManifestEntry, path: str) -> bool:
        with open(self._get_content_path(entry), "rb") as file:
            return _write_verified(path, entry, read_blocks(file, entry.size))

    def _link(self, entry: ManifestEntry, path: str) -> bool:
        """Like `_copy`, but make a hard link if the stored file has the mode that a copy would get."""
        content = self._get_content_path(entry)
        permitted = os.stat(os.path.dirname(path)).st_mode  # The new directory shows what the umask allows.
        if stat.S_IMODE(os.stat(content).st_mode) != _get_mode(entry) & permitted:
            return self._copy(entry, path)
        try:
            os.link(content, path)
        except OSError as error:
            if error.errno not in _LINK_UNSUPPORTED_ERRNOS:
                raise
            return self._copy(entry, path)
        with open(path, "rb") as file:
            return compute_blob(read_blocks(file, entry.size + 1)).digest == entry.digest

    def read_entries(self, name: str) -> Iterator[ManifestEntry]:
        with self._get_manifest_path(name).open("rb") as file:
            yield from (entry for entry in read_manifest(file) if entry.is_file)

    def _list_files(self, name: str) -> Iterator[tuple[ManifestEntry, str, os.stat_result]]:
        """Yield (manifest entry, absolute path, `lstat` result) for each file of a version folder that still
        exists. Paths that now lead through a symlink are skipped.
        """
        for entry in self.read_entries(name):
            path = f"{self.root}/{name}/{entry.path}"
            with suppress(FileNotFoundError, NotADirectoryError):
                if stat.S_ISREG((status := os.lstat(path)).st_mode) and os.path.realpath(path) == path:
                    yield entry, path, status

    def _get_content_path(self, entry: ManifestEntry) -> str:
        return f"{self._contents}/{entry.digest.removeprefix('sha256:')}.{entry.kind}"

    def _get_manifest_path(self, name: str) -> Path:
        return self.root / f"{name}.listing"

    def _get_marker_path(self, name: str) -> Path:
        return self.root / f"{name}.shared"

    def _reserve_temp_path(self, name: str) -> Path:
        """Return a temporary path for atomically replacing a file of a version folder. Any leftover file at
        that path is deleted.
        """
        path = self.root / f"{name}.new"
        path.unlink(missing_ok=True)
        return path


def _get_mode(entry: ManifestEntry) -> int:
    mode = 0o755 if entry.kind == "program" else 0o644
    return mode & stat.S_IRWXU if entry.private else mode


def _write_verified(path: Path | str, entry: ManifestEntry, contents: Iterable[bytes]) -> bool:
    """Write `contents` to a new file, and return whether they match the digest in the manifest entry."""

    def write_blocks() -> Iterator[bytes]:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _get_mode(entry)), "wb") as file:
            for block in contents:
                file.write(block)
                yield block

    return compute_blob(write_blocks()).digest == entry.digest
