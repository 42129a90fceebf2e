"""Content-addressed on-disk store for version folders.

    contents/DIGEST.KIND    one copy of each file that has been uploaded and that a manifest lists
    NAME/                   a version folder
    NAME.listing            its manifest; a folder without one is incomplete
    NAME.index              the stamps of its files; see `folders.index`
    NAME.shared             exists while the folder's files may be hard links into contents/
    NAME.built              was written when the commands that prepare the folder ended
    NAME.startup            the digests of the files that were written until a process first became ready

`persistent_paths`, `data_merge` and `backends.process.package_managers` describe the other files.

Programs modify their files: `npm install` its lock file, SQLite its database. With hard links, such a write
would change every version. A folder therefore has private copies while in use, and hard links only while
idle. The folder of a service that only serves static files starts out idle.

An idle folder has no use for its private copies, so it hands them over to the next new folder, as its
*donor*: the new folder gets hard links, and swaps them for the donor's copies. Only the files that differ are
then written.

When a folder's index is written, all contents that the folder lists have been verified and flushed. A stored
file that has not been modified since is not read again.
"""

import errno
import os
import shutil
import stat
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import IO

from loadbalancer.artifacts.disk import check_free_space, flush_files, list_open_files, read_blocks
from loadbalancer.artifacts.folders.exchange import exchange_files
from loadbalancer.artifacts.folders.index import FolderIndex, make_stamp, read_index, write_index
from loadbalancer.artifacts.manifest import (
    ManifestEntry,
    encode_manifest,
    list_digests,
    list_folders,
    read_manifest,
)
from loadbalancer.artifacts.uploads import CorruptedUploadError, compute_blob
from loadbalancer.migrations.folders import OBSOLETE_SUFFIXES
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
        return _has_contents(self.root / name / entry.path, entry)

    def list_unchanged(self, name: str) -> dict[str, ManifestEntry]:
        """Return the files that the folder's index shows to be as uploaded, by their absolute paths."""
        index = read_index(self._get_index_path(name))
        if not index.stamps or not self.has(name):
            return {}

        files = self._list_files(name, self.read_entries(name))
        return {path: entry for entry, path, status in files if index.is_unchanged(entry.path, status)}

    def list_metadata_files(self, name: str) -> list[Path]:
        """Return the files that a copy of a version folder needs, in the order in which to write them."""
        return [self.root / f"{name}.built", self._get_manifest_path(name)]

    def find_missing(self, entries: Sequence[ManifestEntry]) -> list[int]:
        """Return the indices of the manifest entries whose contents are not stored yet. Identical files are
        reported only once.
        """
        indices = {_get_content_name(entry): index for index, entry in enumerate(entries) if entry.is_file}
        stored = self._list_contents()
        return [index for content, index in indices.items() if content not in stored]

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
                os.replace(temp_file, self._get_content_path(entry))
        finally:
            temp_file.unlink(missing_ok=True)

    def create(
        self, name: str, entries: Sequence[ManifestEntry], *, is_idle: bool = False, donor: str = ""
    ) -> None:
        """Create a version folder from validated manifest entries. The contents of all files must already be
        stored.

        A file that is the same as in the newest folder keeps its modification time, so that HTTP caches stay
        valid. Any other file gets the current time, even if an older folder has the same contents.

        Raises the same errors as `add`, and leaves no partial folder behind.

        Args:
            is_idle: No program is expected to run in the folder, so it gets hard links instead of copies.
            donor: A folder for which `can_donate` is true, and in which no program runs or starts meanwhile.
                It is shared afterwards.
        """
        private_files.make_folder(self.root)
        # An idle folder needs this space too, as soon as a build command runs in it.
        check_free_space(self.root, sum(entry.size for entry in entries))

        files = [entry for entry in entries if entry.is_file]
        latest = self._find_latest()
        previous = list(self.read_entries(latest)) if latest else []
        contents = self._verify_contents(files, latest, previous)
        self._remove_damaged_contents(files, contents)

        top = self.root / name
        top.mkdir()
        try:
            if is_idle:
                private_files.write_atomically(self._get_marker_path(name), b"")
            directories = [f"{top}/{folder}" for folder in list_folders(entries)]
            for directory in directories:
                os.mkdir(directory)

            taken = self._take_files(name, files, contents, donor) if donor and not is_idle else {}
            placed = self._link_files(name, files, contents) if is_idle else taken.keys()
            copies = [self._copy(name, entry) for entry in files if entry.path not in placed]

            for entry in entries:  # Symlinks come last, so that nothing is written through one.
                if entry.kind == "link":
                    os.symlink(entry.target, f"{top}/{entry.path}")

            # Links have no times of their own. `unshare` will give their copies the current time.
            if is_idle:
                statuses = {entry.path: os.lstat(f"{top}/{entry.path}") for entry in files}
                times = {}
            else:
                statuses = self._set_times(name, files, previous, taken)
                times = {path: status.st_mtime_ns for path, status in statuses.items()}

            flush_files([*copies, *directories, str(top)])
            write_index(
                self._get_index_path(name), {path: make_stamp(status) for path, status in statuses.items()}
            )
            listed = (entry.with_time(times.get(entry.path, 0)) for entry in entries)
            private_files.write_atomically(self._get_manifest_path(name), b"".join(encode_manifest(listed)))
        except BaseException:
            self.remove(name)
            raise

    def can_donate(self, name: str) -> bool:
        """Return whether a folder has private copies that a new folder could take over."""
        return self._can_share(name) and self._get_index_path(name).exists()

    def restore_contents(self, name: str) -> list[ManifestEntry]:
        """Return the entries from which `create` can make a version folder again, as it was uploaded.

        A backup has the folder, but not the stored contents. Those are then taken from the folder, with any
        change that its build has made. Raises the same errors as `add`.
        """
        with self._get_manifest_path(name).open("rb") as file:
            entries = {entry.path: entry for entry in read_manifest(file)}

        present = {entry.path for entry, _, _ in self._list_files(name, entries.values())}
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
        if self._can_share(name):
            private_files.write_atomically(self._get_marker_path(name), b"")
            self._share(name, list(self.read_entries(name)), read_index(self._get_index_path(name)), {})

    def is_shared(self, name: str) -> bool:
        """Whether a version folder's files may be hard links to shared copies. If so, `unshare` must be
        called before a program runs in the folder.
        """
        return self._get_marker_path(name).exists()

    def unshare(self, name: str) -> None:
        """Replace a folder's hard links with private copies."""
        files = self._list_files(name, self.read_entries(name))
        linked = [path for _, path, status in files if status.st_nlink > 1]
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
            self.root / f"{name}.constraints",
            self.root / f"{name}.linked",
            self.root / f"{name}.merged",
            self.root / f"{name}.startup",
            *(self.root / f"{name}{suffix}" for suffix in OBSOLETE_SUFFIXES),
            self._get_manifest_path(name),
            self._get_index_path(name),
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

        referenced: set[str] = set()
        for name in filter(self.has, names):
            referenced |= list_digests(self._get_manifest_path(name).read_bytes())
        for content in self._list_contents():
            if f"sha256:{content.partition('.')[0]}" not in referenced:
                os.unlink(f"{self._contents}/{content}")

    def _list_contents(self) -> set[str]:
        return set(os.listdir(self._contents)) if self._contents.exists() else set()

    def _find_latest(self) -> str:
        """Return the name of the most recently stored folder, or an empty string if there is none."""
        names = filter(self.has, self.list_names())
        return max(names, key=lambda name: self._get_manifest_path(name).stat().st_mtime_ns, default="")

    def _verify_contents(
        self, files: Iterable[ManifestEntry], known: str, known_files: Iterable[ManifestEntry]
    ) -> dict[str, int]:
        """Verify and flush the stored contents of `files`, and return the mode of each intact one by name.

        Args:
            known: A folder whose contents need no second verification, or an empty string.
            known_files: The files that it lists.
        """
        index_file = self._get_index_path(known)
        verified_at = index_file.stat().st_mtime_ns if known and index_file.exists() else 0
        verified = set(map(_get_content_name, known_files))

        modes = {}
        unflushed = []
        for content, entry in {_get_content_name(entry): entry for entry in files}.items():
            path = f"{self._contents}/{content}"
            try:
                status = os.stat(path)
            except FileNotFoundError:  # A folder from a backup has no stored contents.
                continue

            if content in verified and status.st_mtime_ns < verified_at and status.st_size == entry.size:
                modes[content] = status.st_mode
            elif _has_contents(path, entry):
                modes[content] = status.st_mode
                unflushed.append(path)

        if unflushed:
            flush_files([*unflushed, str(self._contents)])
        return modes

    def _remove_damaged_contents(self, files: Iterable[ManifestEntry], intact: Collection[str]) -> None:
        """If any contents are damaged, remove them so that they are uploaded again, and raise an error."""
        damaged = [entry for entry in files if _get_content_name(entry) not in intact]
        for entry in damaged:
            Path(self._get_content_path(entry)).unlink(missing_ok=True)
        if damaged:
            raise CorruptedUploadError(f"the stored copy of {damaged[0].path!r} was corrupted; deploy again")

    def _copy(self, name: str, entry: ManifestEntry) -> str:
        """Give a new folder a private copy of a file, and return its path."""
        path = f"{self.root}/{name}/{entry.path}"
        with (
            open(self._get_content_path(entry), "rb", buffering=0) as source,
            _create_file(path, entry) as copy,
        ):
            shutil.copyfileobj(source, copy)
        return path

    def _select_linkable(
        self, name: str, files: Iterable[ManifestEntry], contents: Mapping[str, int]
    ) -> Iterator[ManifestEntry]:
        """Yield the files of a new folder whose stored contents have the mode that a copy would get."""
        permitted = (self.root / name).stat().st_mode  # The new directory shows what the umask allows.
        for entry in files:
            if stat.S_IMODE(contents[_get_content_name(entry)]) == _get_mode(entry) & permitted:
                yield entry

    def _link_files(self, name: str, files: Iterable[ManifestEntry], contents: Mapping[str, int]) -> set[str]:
        """Give a new folder hard links to the stored contents, and return the relative paths that got one."""
        linked = set()
        for entry in self._select_linkable(name, files, contents):
            try:
                os.link(self._get_content_path(entry), f"{self.root}/{name}/{entry.path}")
                linked.add(entry.path)
            except OSError as error:
                if error.errno not in _LINK_UNSUPPORTED_ERRNOS:
                    raise
        return linked

    def _take_files(
        self, name: str, files: Iterable[ManifestEntry], contents: Mapping[str, int], donor: str
    ) -> dict[str, os.stat_result | None]:
        """Move a donor's unchanged copies into a new folder, and share the donor's other files.

        Returns:
            The status of each moved file by its relative path, or None where the move has changed it.
        """
        # A daemon that the donor's version has left behind could write through a path that it has open.
        open_paths = list_open_files(self.root / donor)
        if open_paths is None:
            return {}

        # Only the index shows that a program has changed nothing else either, such as the file's owner.
        index = read_index(self._get_index_path(donor))
        offered = list(self.read_entries(donor))
        unchanged = {
            (entry.path, _get_content_name(entry)): status
            for entry, path, status in self._list_files(donor, offered)
            if status.st_nlink == 1 and index.is_unchanged(entry.path, status) and path not in open_paths
        }

        wanted = []
        statuses = {}
        for entry in files:
            content = _get_content_name(entry)
            status = unchanged.get((entry.path, content))
            if status is not None and status.st_mode == contents[content]:
                wanted.append(entry)
                statuses[entry.path] = status

        linked = self._link_files(name, wanted, contents)
        private_files.write_atomically(self._get_marker_path(donor), b"")
        swapped = exchange_files(
            f"{self.root}/{donor}", f"{self.root}/{name}", linked, index.written_at, open_paths
        )
        for path in linked - swapped.keys():
            os.unlink(f"{self.root}/{name}/{path}")

        self._share(donor, [entry for entry in offered if entry.path not in swapped], index, contents)
        return {path: statuses[path] if is_same else None for path, is_same in swapped.items()}

    def _set_times(
        self,
        name: str,
        files: Iterable[ManifestEntry],
        previous: Iterable[ManifestEntry],
        taken: Mapping[str, os.stat_result | None],
    ) -> dict[str, os.stat_result]:
        """Set the modification times in a new folder, and return the status of each file by relative path.

        Args:
            previous: The files of the newest folder.
            taken: The result of `_take_files`.
        """
        previous_times = {(entry.path, entry.digest): entry.mtime_ns for entry in previous}
        statuses = {}
        for entry in files:
            path = f"{self.root}/{name}/{entry.path}"
            status = taken.get(entry.path) or os.lstat(path)
            mtime_ns = previous_times.get((entry.path, entry.digest))
            if mtime_ns and mtime_ns != status.st_mtime_ns:
                os.utime(path, ns=(mtime_ns, mtime_ns))
                status = os.lstat(path)
            elif not mtime_ns and entry.path in taken:  # The edit has restored what the donor had.
                os.utime(path)
                status = os.lstat(path)
            statuses[entry.path] = status
        return statuses

    def _can_share(self, name: str) -> bool:
        return self.has(name) and not self.is_shared(name) and not self._is_pinned(name)

    def _share(
        self, name: str, files: Sequence[ManifestEntry], index: FolderIndex, verified: Mapping[str, int]
    ) -> None:
        """Replace those of a folder's `files` that are unmodified with hard links to the stored contents. The
        folder must be marked as shared.

        Args:
            verified: A result of `_verify_contents`, which need not cover this folder.
        """
        others = [entry for entry in files if _get_content_name(entry) not in verified]
        contents = {**verified, **self._verify_contents(others, name, others)}
        temp_path = str(self._reserve_temp_path(name))

        for entry, path, status in self._list_files(name, files):
            content = _get_content_name(entry)
            if status.st_nlink > 1 or status.st_mode != contents.get(content):
                continue

            if index.is_unchanged(entry.path, status) or (
                status.st_size == entry.size and _has_contents(path, entry)
            ):
                _replace_with_link(path, f"{self._contents}/{content}", temp_path)

    def read_entries(self, name: str) -> Iterator[ManifestEntry]:
        with self._get_manifest_path(name).open("rb") as file:
            yield from (entry for entry in read_manifest(file) if entry.is_file)

    def _list_files(
        self, name: str, entries: Iterable[ManifestEntry]
    ) -> Iterator[tuple[ManifestEntry, str, os.stat_result]]:
        """Yield (manifest entry, absolute path, `lstat` result) for each of the `entries` that is a regular
        file in a version folder. Paths that now lead through a symlink are skipped.
        """
        top = f"{self.root}/{name}"

        @cache
        def is_real_directory(path: str) -> bool:
            if path != top and not is_real_directory(os.path.dirname(path)):
                return False
            return not os.path.islink(path)

        for entry in entries:
            path = f"{top}/{entry.path}"
            try:
                status = os.lstat(path)
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                    raise
                continue
            if stat.S_ISREG(status.st_mode) and is_real_directory(path.rpartition("/")[0]):
                yield entry, path, status

    def _get_content_path(self, entry: ManifestEntry) -> str:
        return f"{self._contents}/{_get_content_name(entry)}"

    def _get_index_path(self, name: str) -> Path:
        return self.root / f"{name}.index"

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


def _get_content_name(entry: ManifestEntry) -> str:
    return f"{entry.digest.removeprefix('sha256:')}.{entry.kind}"


def _get_mode(entry: ManifestEntry) -> int:
    mode = 0o755 if entry.kind == "program" else 0o644
    return mode & stat.S_IRWXU if entry.private else mode


def _has_contents(path: Path | str, entry: ManifestEntry) -> bool:
    with open(path, "rb") as file:
        return compute_blob(read_blocks(file, entry.size + 1)).digest == entry.digest


def _replace_with_link(path: str, source: str, temp_path: str) -> None:
    """Replace a file with a hard link to `source`, if that is possible. The path exists at every moment,
    because a backup may be reading the folder.
    """
    try:
        os.link(source, temp_path)
        os.replace(temp_path, path)
    except OSError as error:
        Path(temp_path).unlink(missing_ok=True)
        if error.errno not in (*_LINK_UNSUPPORTED_ERRNOS, errno.ENOENT, errno.EACCES):
            raise


def _create_file(path: Path | str, entry: ManifestEntry) -> IO[bytes]:
    return open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _get_mode(entry)), "wb")


def _write_verified(path: Path | str, entry: ManifestEntry, contents: Iterable[bytes]) -> bool:
    """Write `contents` to a new file, and return whether they match the digest in the manifest entry."""

    def write_blocks() -> Iterator[bytes]:
        with _create_file(path, entry) as file:
            for block in contents:
                file.write(block)
                yield block

    return compute_blob(write_blocks()).digest == entry.digest
