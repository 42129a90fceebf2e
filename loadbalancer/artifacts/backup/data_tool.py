"""The program that reads and writes the data of services for a backup.

It runs in a process of its own for persistent paths, and in a container for volumes, because only root can
read all files of a volume and keep their owners. Its source is passed to that Python, so it uses only the
standard library.

The first line of the input is a request in JSON. Its `roots` are the files or directories to work on, and its
`command` is one of these:

    inspect     tells which roots have data
    pack        writes the roots as tar members, with the names `data/NUMBER/PATH`
    unpack      reads `size` bytes of such members into a staging directory for each root. At the next line of
                input, it copies the present data aside. At the one after that, it puts the new data in place.

The output consists of frames. Each step ends with a message in JSON, which has `error` if the step failed.
The program exits when its input ends, and first removes whatever it has not put in place. Nothing is thus
left half done if the load balancer is killed.
"""

import errno
import fnmatch
import io
import json
import os
import select
import shutil
import sqlite3
import stat
import struct
import sys
import tarfile
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from typing import IO, Any, cast
from urllib.parse import quote

FRAME_HEADER = struct.Struct("!iI")
"""The number of the root whose members follow, or `MESSAGE`, and the length of the frame's contents."""

MESSAGE = -1

DATA_DIRECTORY = "data"

STAGING_PREFIX = ".loadbalancer-restoring-"

BLOCK_BYTES = 512 * 1024

LOCK_TIMEOUT_SECONDS = 30.0
"""How long to wait for a program that has locked its SQLite database."""

MAX_READ_ATTEMPTS = 3
"""How often a file is read if it keeps changing meanwhile."""

_SQLITE_HEADER = b"SQLite format 3\0"

_SQLITE_MIN_PAGE_BYTES = 512

_SQLITE_STEP_PAGES = 4096

_DUCKDB_JOURNAL_SUFFIX = ".wal"

Message = dict[str, Any]

DatabasePatterns = Mapping[str, tuple[Sequence[str], Sequence[str]]]
"""The `markers` and the `files` of each `databases.DatabaseKind`."""


class MalformedArchiveError(Exception):
    """A member has an unknown type, or does not lie inside its root."""


@dataclass(frozen=True)
class Root:
    """A persistent path, or the mount point of a volume.

    Args:
        is_mount: Whether the directory itself cannot be renamed, so that its entries must be replaced.
        size: The bytes of its members that `unpack` gets.
        replaced_data_path: Where `unpack` keeps the present data. Without it, that data is an error.
        links: The directory from which the load balancer's own links start, and the one into which they lead.
    """

    number: int
    path: str
    is_mount: bool = False
    size: int = 0
    replaced_data_path: str = ""
    links: tuple[str, str] | None = None

    @property
    def name(self) -> str:
        return f"{DATA_DIRECTORY}/{self.number}"

    @property
    def has_data(self) -> bool:
        return bool(_list_names(self.path)) if os.path.isdir(self.path) else os.path.lexists(self.path)


class Output:
    """Writes frames. Small members share one."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._number = 0
        self._buffer = bytearray()

    def write(self, number: int, data: bytes) -> None:
        if self._buffer and (number != self._number or len(self._buffer) >= BLOCK_BYTES):
            self.flush()
        self._number = number
        self._buffer += data

    def flush(self) -> None:
        """Write the buffered members. This waits for as long as the client does not read."""
        if self._buffer:
            self._write_frame(self._number, self._buffer)
            self._buffer.clear()

    def keep_alive(self) -> None:
        """Write an empty frame, so that no proxy takes the connection for idle. This never waits."""
        _, writable, _ = select.select([], [self._file], [], 0)
        if writable:
            self._write_frame(self._number, b"")

    def send(self, message: Message) -> None:
        self.flush()
        self._write_frame(MESSAGE, json.dumps(message).encode())

    def _write_frame(self, number: int, contents: bytes | bytearray) -> None:
        self._file.write(FRAME_HEADER.pack(number, len(contents)))
        self._file.write(contents)
        self._file.flush()


# Packing


class Packer:
    """Writes the members of roots whose programs may be running."""

    def __init__(self, request: Message, roots: list[Root], output: Output) -> None:
        self._roots = roots
        self._output = output
        self._is_live: bool = request["is_live"]
        self._database_patterns: DatabasePatterns = request["database_patterns"]
        self._database_suffixes = tuple(request["database_suffixes"])
        self._journal_suffixes: list[str] = request["journal_suffixes"]
        self._scratch: str | None = request["scratch"]
        self._reserve: int = request["reserve"]
        self._sqlite_files: set[tuple[int, str]] = set()
        """The SQLite databases and journals that have been dealt with, by root and path."""
        self.findings: list[Message] = []
        """The files that were left out, or that changed while they were read."""

    def pack(self) -> None:
        # A row may refer to a file, and programs write the file first. The files are therefore listed only
        # when all databases have been copied.
        for root in self._roots:
            for path, name, status in self._walk(root, root.path, root.name, should_report=False):
                if is_sqlite(path, status):
                    self._pack_sqlite(root, path, name, status)

        for root in self._roots:
            for path, name, status in self._walk(root, root.path, root.name, should_report=True):
                if (root.number, path) not in self._sqlite_files:
                    self._pack_entry(root, path, name, status)

    def _walk(
        self, root: Root, path: str, name: str, *, should_report: bool
    ) -> Iterator[tuple[str, str, os.stat_result]]:
        """Yield the path, the member name and the status of everything at `path`, parents first."""
        try:
            status = os.lstat(path)
            if stat.S_ISLNK(status.st_mode) and _links_to_version_folder(root, path):
                path = os.path.realpath(path)
                status = os.lstat(path)
            children = _list_names(path) if stat.S_ISDIR(status.st_mode) else []
        except FileNotFoundError:  # The application has just deleted it.
            return
        except OSError as error:
            if should_report:
                self._report(root, name, "unreadable", error.strerror)
            return

        database, owned = "", set[str]()
        if children and self._is_live:
            database, owned = find_database(path, children, self._database_patterns)
        if database:
            # If the database shares its directory, the other files are saved, and one of its own is named.
            is_alone = len(owned) == len(children)
            if should_report:
                self._report(root, name if is_alone else f"{name}/{min(owned)}", "database", database)
            if is_alone:
                return

        yield path, name, status
        for child in sorted(set(children) - owned):
            yield from self._walk(root, f"{path}/{child}", f"{name}/{child}", should_report=should_report)

    def _pack_entry(self, root: Root, path: str, name: str, status: os.stat_result) -> None:
        """Pack one entry, but not its children. Sockets, pipes and devices hold no data."""
        if stat.S_ISDIR(status.st_mode):
            self._write_header(root, name, status, tarfile.DIRTYPE)
        elif stat.S_ISLNK(status.st_mode):
            with suppress(FileNotFoundError):
                self._write_header(root, name, status, tarfile.SYMTYPE, target=os.readlink(path))
            self._check_link_target(root, path, name)
        elif is_sqlite(path, status):  # It has been created since the first pass.
            self._pack_sqlite(root, path, name, status)
        elif stat.S_ISREG(status.st_mode) and (file := self._try_to_open(root, path, name)):
            with file:
                if self._is_live and path.lower().endswith(self._database_suffixes):
                    self._pack_database_file(root, path, name, file)
                else:
                    self._pack_file(root, name, file)

    def _check_link_target(self, root: Root, path: str, name: str) -> None:
        """Report a link in a persistent path whose target the backup lacks.

        In a volume, a link's target depends on the mounts of the service's container, which are unknown here.
        """
        if root.links is None or not os.path.exists(path):
            return

        target = os.path.realpath(path)
        if not any(f"{target}/".startswith(f"{other.path}/") for other in self._roots):
            self._report(root, name, "link", os.fsencode(target).decode(errors="replace"))

    def _try_to_open(self, root: Root, path: str, name: str) -> IO[bytes] | None:
        try:
            return _open_file(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            self._report(root, name, "unreadable", error.strerror)
            return None

    def _pack_file(self, root: Root, name: str, file: IO[bytes]) -> None:
        status = os.fstat(file.fileno())
        if status.st_size > BLOCK_BYTES:
            self._write_file(root, name, status, file, status.st_size)
            is_whole = _is_unchanged(file, status)
        else:
            contents = io.BytesIO()
            is_whole = copy_unchanged(file, contents)
            self._write_file(root, name, status, contents, contents.tell())

        if not is_whole:
            self._report(root, name, "changed")

    def _pack_database_file(self, root: Root, path: str, name: str, file: IO[bytes]) -> None:
        """Pack a database that SQLite cannot read, if nothing writes to it for as long as a copy takes."""
        status = os.fstat(file.fileno())
        with self._make_scratch_file(status.st_size) as copy:
            if self._has_journal(path) or not copy_unchanged(file, copy) or self._has_journal(path):
                self._report(root, name, "database")
            else:
                self._write_file(root, name, status, copy, copy.tell())

    def _has_journal(self, path: str) -> bool:
        suffixes = (*self._journal_suffixes, _DUCKDB_JOURNAL_SUFFIX)
        return any(os.path.lexists(path + suffix) for suffix in suffixes)

    def _pack_sqlite(self, root: Root, path: str, name: str, status: os.stat_result) -> None:
        self._sqlite_files.update((root.number, path + end) for end in ("", *self._journal_suffixes))

        # The application's writers may wait for the copy, so the copy must never wait for a slow client.
        self._output.flush()
        try:
            with self._make_scratch_file(status.st_size) as copy:
                copy_sqlite(path, copy.name, "rw", self._output.keep_alive)
                self._write_file(root, name, status, copy, os.fstat(copy.fileno()).st_size)
        except sqlite3.Error as error:
            # A visitor may have uploaded a broken database, which must not make every backup fail.
            if self._has_journal(path):
                self._report(root, name, "unreadable", str(error))
            elif file := self._try_to_open(root, path, name):
                with file:
                    self._pack_database_file(root, path, name, file)

    @contextmanager
    def _make_scratch_file(self, size: int) -> Iterator[IO[bytes]]:
        _check_space(self._scratch or tempfile.gettempdir(), size + self._reserve)
        with tempfile.NamedTemporaryFile(dir=self._scratch, prefix=STAGING_PREFIX, delete=False) as file:
            try:
                yield file
            finally:
                with suppress(FileNotFoundError):
                    os.unlink(file.name)

    def _write_file(self, root: Root, name: str, status: os.stat_result, file: IO[bytes], size: int) -> None:
        self._write_header(root, name, status, tarfile.REGTYPE, size=size)

        # If the file has shrunk, zeros make up for the size that the header has announced.
        file.seek(0)
        remaining = size
        while remaining:
            count = min(BLOCK_BYTES, remaining)
            block = file.read(count) or bytes(count)
            self._output.write(root.number, block)
            remaining -= len(block)
        self._output.write(root.number, bytes(-size % tarfile.BLOCKSIZE))

    def _write_header(
        self, root: Root, name: str, status: os.stat_result, kind: bytes, *, size: int = 0, target: str = ""
    ) -> None:
        header = tarfile.TarInfo(name)
        header.type = kind
        header.size = size
        header.linkname = target
        header.mode = stat.S_IMODE(status.st_mode)
        header.uid = status.st_uid
        header.gid = status.st_gid
        header.mtime = int(status.st_mtime)
        self._output.write(root.number, header.tobuf(tarfile.GNU_FORMAT))

    def _report(self, root: Root, name: str, kind: str, detail: str | None = None) -> None:
        path = os.fsencode(name.removeprefix(root.name).removeprefix("/")).decode(errors="replace")
        self.findings.append({"number": root.number, "path": path, "kind": kind, "detail": detail or ""})


def copy_sqlite(path: str, destination: str, mode: str, on_progress: Callable[[], None]) -> None:
    """Copy a database through the backup API. May raise `sqlite3.Error`.

    Args:
        destination: An empty file that the caller has open. It is unlinked, so that it does not outlast a
            killed process.
        mode: With `rw`, SQLite can recover a database after a crash. With `ro`, it never changes one.
        on_progress: It is called while the database is locked, so it must not block.
    """
    uri = f"file:{quote(os.fsencode(path))}?mode={mode}"
    with (
        closing(sqlite3.connect(uri, uri=True, timeout=LOCK_TIMEOUT_SECONDS)) as source,
        closing(sqlite3.connect(destination)) as copy,
    ):
        copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        os.unlink(destination)

        # Outside a read transaction, the backup would start over after each write of the application.
        source.execute("BEGIN")
        source.execute("PRAGMA schema_version").fetchall()
        source.backup(copy, pages=_SQLITE_STEP_PAGES, progress=lambda *_: on_progress())


def find_database(directory: str, names: list[str], patterns: DatabasePatterns) -> tuple[str, set[str]]:
    """Return the kind of the database in a directory, or an empty string, and which of `names` it owns."""
    present = set(names)

    def has_marker(marker: str) -> bool:
        pattern = marker.removesuffix("/")
        matches = fnmatch.filter(names, pattern) if "*" in pattern else present & {pattern}
        return any(os.path.isdir(f"{directory}/{name}") == marker.endswith("/") for name in matches)

    for database, (markers, files) in patterns.items():
        if all(map(has_marker, markers)):
            return database, {name for pattern in files for name in fnmatch.filter(names, pattern)}
    return "", set()


def _list_names(directory: str) -> list[str]:
    return [name for name in os.listdir(directory) if not name.startswith(STAGING_PREFIX)]


def _links_to_version_folder(root: Root, path: str) -> bool:
    """Return whether a link leads to persistent data that has stayed in a version folder."""
    if root.links is None:
        return False
    data, folders = (f"{directory}/" for directory in root.links)
    target = os.path.realpath(path)
    return path.startswith(data) and target.startswith(folders) and not f"{target}/".startswith(data)


def _open_file(path: str) -> IO[bytes]:
    """Open a file, but not the link or the pipe with which a program may just have replaced it."""
    return open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0)


def is_sqlite(path: str, status: os.stat_result) -> bool:
    # A database consists of whole pages, so few other files have to be opened.
    if not stat.S_ISREG(status.st_mode) or not status.st_size or status.st_size % _SQLITE_MIN_PAGE_BYTES:
        return False
    with suppress(OSError), _open_file(path) as file:
        return file.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER
    return False


def _is_unchanged(file: IO[bytes], before: os.stat_result) -> bool:
    after = os.fstat(file.fileno())
    return (before.st_size, before.st_mtime_ns) == (after.st_size, after.st_mtime_ns)


def copy_unchanged(file: IO[bytes], copy: IO[bytes]) -> bool:
    """Copy a file, and return whether it has stayed the same during one of the attempts."""
    for _ in range(MAX_READ_ATTEMPTS):
        status = os.fstat(file.fileno())
        file.seek(0)
        copy.seek(0)
        copy.truncate()

        remaining = status.st_size
        while remaining and (block := file.read(min(BLOCK_BYTES, remaining))):
            remaining -= copy.write(block)
        if _is_unchanged(file, status):
            return True
    return False


def _check_space(directory: str, size: int) -> None:
    shortfall = size - shutil.disk_usage(directory).free
    if shortfall > 0:
        raise OSError(errno.ENOSPC, f"the disk lacks {shortfall // 10**6 + 1} MB", directory)


# Unpacking


class LimitedReader:
    """The next `size` bytes of the input, with the methods that `tarfile` needs to read headers."""

    def __init__(self, file: IO[bytes], size: int) -> None:
        self._file = file
        self._size = size
        self._position = 0

    @property
    def is_exhausted(self) -> bool:
        return self._position == self._size

    def tell(self) -> int:
        return self._position

    def read(self, size: int) -> bytes:
        if size > BLOCK_BYTES or size < 0:
            raise MalformedArchiveError("a tar header is too long")
        size = min(size, self._size - self._position)
        data = self._file.read(size)
        if len(data) < size:
            raise EOFError
        self._position += size
        return data


class StagedRoot:
    """The new data of a root, in a directory from which renaming can put it in place."""

    def __init__(self, root: Root, journal_suffixes: list[str], stack: ExitStack) -> None:
        self.root = root
        self._journal_suffixes = journal_suffixes
        self.directory = root.path if root.is_mount else os.path.dirname(root.path)
        self._directories: list[tuple[str, tarfile.TarInfo]] = []
        self._last_parent = ""
        self._is_committed = False

        _make_directories(self.directory, stack)
        for name in os.listdir(self.directory):  # A power failure may have left one behind.
            if name.startswith(f"{STAGING_PREFIX}{root.number}-"):
                _remove_tree(f"{self.directory}/{name}")
        self._staging = tempfile.mkdtemp(prefix=f"{STAGING_PREFIX}{root.number}-", dir=self.directory)
        stack.callback(self._clean_up)
        self._new = f"{self._staging}/new"

    def add(self, member: tarfile.TarInfo, parts: list[str], reader: LimitedReader) -> None:
        """Create a member whose path below the root has these `parts`."""
        if not parts and not (member.isdir() or (member.isreg() and not self.root.is_mount)):
            raise MalformedArchiveError(member.name)
        if parts:
            self._make_parents(parts[:-1])
        path = "/".join([self._new, *parts])

        if member.isdir():
            _ensure_directory(path)
            self._directories.append((path, member))
            return
        if member.issym():
            os.symlink(member.linkname, path)
        elif member.type == tarfile.REGTYPE:
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                remaining = member.size
                while remaining:
                    if not (block := reader.read(min(BLOCK_BYTES, remaining))):
                        raise MalformedArchiveError(member.name)
                    remaining -= file.write(block)
            reader.read(-member.size % tarfile.BLOCKSIZE)
        else:
            raise MalformedArchiveError(member.name)
        _set_attributes(path, member)

    def _make_parents(self, parts: list[str]) -> None:
        """Make sure that each parent is a real directory, so that nothing is written through a link."""
        parent = "/".join([self._new, *parts])
        if parent != self._last_parent:
            for count in range(len(parts) + 1):
                _ensure_directory("/".join([self._new, *parts[:count]]))
            self._last_parent = parent

    def finish(self) -> None:
        if not os.path.lexists(self._new):
            raise MalformedArchiveError(self.root.name)

        # Children come first, because their parent may be read-only.
        for path, member in reversed(self._directories):
            _set_attributes(path, member)

    def _list_present(self) -> list[str]:
        """Return the entries of `directory` that the new data replaces."""
        if self.root.is_mount:
            return _list_names(self.directory)

        # SQLite would apply the journal of the old database to the new one.
        name = os.path.basename(self.root.path)
        names = [name + suffix for suffix in (*self._journal_suffixes, "")]
        return [name for name in names if os.path.lexists(f"{self.directory}/{name}")]

    def copy_aside(self, reserve: int, stack: ExitStack) -> None:
        if not self.root.replaced_data_path:
            if self.root.has_data:
                raise FileExistsError(errno.EEXIST, "data has appeared there meanwhile", self.root.path)
            return

        destination = self.root.replaced_data_path
        if not self.root.is_mount:
            destination = os.path.dirname(destination)
        _make_directories(destination, stack)
        for name in self._list_present():
            if os.path.lexists(f"{destination}/{name}"):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), f"{destination}/{name}")
            stack.callback(self._discard_copy, f"{destination}/{name}")
            self._copy_tree(f"{self.directory}/{name}", f"{destination}/{name}", reserve)

    def _copy_tree(self, source: str, destination: str, reserve: int) -> None:
        """Copy what is about to be replaced. A hard link is as good as a copy then, and takes no space."""
        # A copy of the load balancer's own link would dangle, because the link is relative.
        if os.path.islink(source) and _links_to_version_folder(self.root, source):
            target = os.path.realpath(source)
            for suffix in ("", *self._journal_suffixes):
                if os.path.lexists(target + suffix) and not os.path.lexists(destination + suffix):
                    self._copy_tree(target + suffix, destination + suffix, reserve)
            return

        status = os.lstat(source)
        if stat.S_ISDIR(status.st_mode):
            os.mkdir(destination, 0o700)
            for name in os.listdir(source):
                self._copy_tree(f"{source}/{name}", f"{destination}/{name}", reserve)
        elif stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(source), destination)
        elif stat.S_ISREG(status.st_mode):
            with suppress(OSError):
                os.link(source, destination)
                return
            _check_space(os.path.dirname(destination), status.st_size + reserve)
            shutil.copyfile(source, destination)
        else:
            return
        _set_attributes(destination, _describe(status))

    def commit(self) -> None:
        self._is_committed = True
        old = f"{self._staging}/old"
        os.mkdir(old)
        for name in self._list_present():
            os.rename(f"{self.directory}/{name}", f"{old}/{name}")

        if not self.root.is_mount:
            os.rename(self._new, self.root.path)
            return
        status = os.stat(self._new)
        for name in os.listdir(self._new):
            os.rename(f"{self._new}/{name}", f"{self.directory}/{name}")
        _set_attributes(self.directory, _describe(status))

    def _discard_copy(self, path: str) -> None:
        if not self._is_committed:
            _remove_tree(path)

    def _clean_up(self) -> None:
        _remove_tree(self._staging)


def unpack(request: Message, roots: list[Root], input: IO[bytes], output: Output) -> Message:
    """Stage the roots, and then follow the input. Return the message of the last step."""
    with ExitStack() as stack:
        staged = {root.name: StagedRoot(root, request["journal_suffixes"], stack) for root in roots}
        sizes_by_disk: dict[int, int] = {}
        for staged_root in staged.values():
            disk = os.stat(staged_root.directory).st_dev
            sizes_by_disk[disk] = sizes_by_disk.get(disk, 0) + staged_root.root.size
            _check_space(staged_root.directory, sizes_by_disk[disk] + request["reserve"])
        output.send({})

        _extract(LimitedReader(input, sum(root.size for root in roots)), staged)
        os.sync()  # Flushing the files one by one would take longer than writing them.
        output.send({})

        _wait_for_line(input)
        for staged_root in staged.values():
            staged_root.copy_aside(request["reserve"], stack)
        # The services are stopped now, and a flush also waits for other programs. Hard links need none.
        if any(root.replaced_data_path and root.is_mount for root in roots):
            os.sync()
        output.send({})

        _wait_for_line(input)
        for staged_root in staged.values():
            staged_root.commit()
        for staged_root in staged.values():
            _flush_directory(staged_root.directory)
    return {}


def _extract(reader: LimitedReader, staged: dict[str, StagedRoot]) -> None:
    try:
        archive = tarfile.TarFile(fileobj=cast("IO[bytes]", reader))
        while (member := archive.next()) is not None:
            archive.members.clear()  # type: ignore[attr-defined]
            parts = member.name.split("/")
            root = staged.get("/".join(parts[:2]))
            if root is None or not {"", ".", ".."}.isdisjoint(parts):
                raise MalformedArchiveError(member.name)
            root.add(member, parts[2:], reader)
    except (tarfile.TarError, FileExistsError, ValueError, OverflowError) as error:
        raise MalformedArchiveError(str(error)) from None

    if not reader.is_exhausted:
        raise MalformedArchiveError("a tar header is invalid")
    for root in staged.values():
        root.finish()


def _flush_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    with suppress(OSError):  # Some network file systems cannot flush a directory.
        os.fsync(descriptor)
    os.close(descriptor)


def _wait_for_line(input: IO[bytes]) -> None:
    if not input.readline():
        raise EOFError


def _ensure_directory(path: str) -> None:
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            raise


def _make_directories(path: str, stack: ExitStack) -> None:
    """Create a private directory and its parents. `stack` removes those that stay empty."""

    def remove_if_empty() -> None:
        with suppress(OSError):
            os.rmdir(path)

    if not os.path.isdir(path):
        _make_directories(os.path.dirname(path), stack)
        os.mkdir(path, 0o700)
        stack.callback(remove_if_empty)


def _describe(status: os.stat_result) -> tarfile.TarInfo:
    member = tarfile.TarInfo()
    member.type = tarfile.SYMTYPE if stat.S_ISLNK(status.st_mode) else tarfile.REGTYPE
    member.mode = stat.S_IMODE(status.st_mode)
    member.uid = status.st_uid
    member.gid = status.st_gid
    member.mtime = status.st_mtime
    return member


def _set_attributes(path: str, member: tarfile.TarInfo) -> None:
    # Process replicas run as the load balancer's user, who thus becomes the owner on any server.
    if os.geteuid() == 0:
        os.lchown(path, member.uid, member.gid)
    if not member.issym():
        os.chmod(path, member.mode)
    os.utime(path, (member.mtime, member.mtime), follow_symlinks=False)


def _remove_tree(path: str) -> None:
    """Remove a file, or a directory with all that it holds, as far as that is possible."""
    with suppress(OSError):
        if not stat.S_ISDIR(os.lstat(path).st_mode):
            os.unlink(path)
            return
        os.chmod(path, 0o700)
        for name in os.listdir(path):
            _remove_tree(f"{path}/{name}")
        os.rmdir(path)


# The program


def run(input: IO[bytes], output: Output) -> Message:
    """Carry out the request in `input`, and return the last message. Raise `EOFError` if the input ends."""
    request = json.loads(input.readline() or b"null")
    if request is None:
        raise EOFError
    roots = [Root(**fields) for fields in request["roots"]]

    try:
        if request["command"] == "inspect":
            return {"has_data": [root.has_data for root in roots]}
        if request["command"] == "unpack":
            return unpack(request, roots, input, output)

        # Packing reads no more input, and an engine would keep accepting output that nobody receives.
        threading.Thread(target=_exit_at_end_of_input, daemon=True).start()
        packer = Packer(request, roots, output)
        packer.pack()
        return {"findings": packer.findings}
    except MalformedArchiveError as error:
        return {"error": str(error), "errno": errno.EBADMSG, "path": ""}
    except OSError as error:
        return {"error": error.strerror or str(error), "errno": error.errno, "path": error.filename or ""}


def _exit_at_end_of_input() -> None:
    while os.read(0, BLOCK_BYTES):
        pass
    os._exit(0)


def main() -> None:
    output = Output(sys.stdout.buffer)
    with suppress(EOFError, BrokenPipeError):
        output.send(run(sys.stdin.buffer, output))

    # When a container exits, its engine discards the output that has not been delivered.
    _exit_at_end_of_input()


if __name__ == "__main__":
    main()
