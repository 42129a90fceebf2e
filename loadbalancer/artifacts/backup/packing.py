"""Writes persistent paths and volumes as tar members, as they were at one instant.

This module is part of the data tool, so it uses only the standard library.
"""

import errno
import json
import os
import sqlite3
import stat
import tarfile
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from queue import SimpleQueue
from typing import IO, NoReturn

from loadbalancer.artifacts.backup.spool import (
    Spool,
    SpooledFile,
    has_no_writer,
    identify,
    is_recent,
    is_settled,
)
from loadbalancer.artifacts.backup.sqlite_copy import copy_sqlite, is_sqlite
from loadbalancer.artifacts.backup.tool_files import list_names, open_file, remove_tree
from loadbalancer.artifacts.backup.tool_protocol import (
    BLOCK_BYTES,
    WHITEOUT,
    Message,
    Output,
    Root,
    links_to_version_folder,
)

MAX_FROZEN_SCANS = 3
"""How often the files are read during a freeze if they keep changing."""

_SCRATCH_PREFIX = ".loadbalancer-copying-"


@dataclass(slots=True)
class _DeferredEntry:
    """A directory, a link or a file that is sent only at the end, as the last scan has found it.

    Args:
        target: That of a link.
        is_settled: Whether its `status` is enough to tell that the copy is still current.
    """

    root: Root
    path: str
    status: os.stat_result
    target: str = ""
    copy: SpooledFile = field(default_factory=SpooledFile)
    is_settled: bool = True


class Packer:
    """Writes the members of some roots as they were at one instant, although their programs may be running.

    The first scan sends the files that are at rest, which thus need no space on the server. It copies the
    others to a spool. Each later scan brings the spool up to date. If a scan finds no change, or if the
    programs are frozen while it runs, the copies belong to one instant. The spool is sent after that,
    with a whiteout for each file that has changed since it was sent.
    """

    def __init__(self, request: Message, roots: list[Root], output: Output) -> None:
        self._roots = roots
        self._output = output
        self._is_live: bool = request["is_live"]
        self._journal_suffixes: list[str] = request["journal_suffixes"]
        self._scratch: str = request["scratch"] or tempfile.gettempdir()
        self._all_paths: list[str] = request["all_paths"]
        self._spool = Spool(self._scratch, request["reserve"], output.keep_alive)

        # The keys are the names of members.
        self._sent: dict[str, int] = {}
        """The files that have been sent and have not changed since, with the result of `identify`."""
        self._outdated: set[str] = set()
        self._deferred: dict[str, _DeferredEntry] = {}
        self._databases: dict[str, _DeferredEntry] = {}
        """The SQLite databases that the scans leave out, together with their journals."""
        self._database_copy: IO[bytes] | None = None
        self._findings: list[Message] = []

    def pack(self) -> bool:
        """Copy everything while the programs run. Return whether the copy belongs to one instant."""
        _remove_abandoned_scratch(self._scratch)
        self._scan(is_first=True)

        # SQLite can copy a database as of one instant. If nothing else changes, that spares the freeze.
        if len(self._databases) == 1:
            self._scan()
            if self._copy_database() and not self._scan():
                return True
        self._include_databases()

        # The first scan may have waited long for the client. The second one catches up with that time.
        return not self._scan() or not self._scan()

    def copy_frozen(self) -> None:
        """Bring the copy up to date while the programs are frozen. This never waits for the output."""
        self._include_databases()

        # A write that the kernel had accepted before the freeze may still complete. If files keep changing
        # after that, their writer is not frozen.
        for _ in range(MAX_FROZEN_SCANS):
            self._scan()
            changing = [name for name, entry in self._deferred.items() if _has_changed(entry)]
            if not changing:
                return
        for name in changing:
            self._report(self._deferred[name].root, name, "changed")

    def finish(self) -> Message:
        """Send what has been deferred, and return the findings."""
        for root in self._roots:
            self._write_whiteouts(root)
            self._write_deferred_entries(root)

        aof_files = [name for name in (*self._sent, *self._deferred) if name.endswith(".aof")]
        with_aof = [
            root.number for root in self._roots if any(name.startswith(f"{root.name}/") for name in aof_files)
        ]
        return {"findings": self._findings, "with_aof": with_aof}

    def close(self) -> None:
        self._include_databases()
        self._spool.close()

    # Scanning

    def _scan(self, *, is_first: bool = False) -> bool:
        """Copy what has changed since the last scan, and return whether there was anything."""
        sent, self._sent = self._sent, {}
        deferred, self._deferred = self._deferred, {}
        self._findings = []
        has_changes = False

        for root in self._roots:
            for path, name, status in self._walk(root, root.path, root.name):
                self._output.keep_alive()
                if name in self._sent or name in self._deferred or self._belongs_to_database(name):
                    continue

                if sent.get(name) == identify(status):
                    self._sent[name] = sent.pop(name)
                elif is_first and self._is_active_database(path, status):
                    self._databases[name] = _DeferredEntry(root, path, status)
                elif not (is_first and self._send_if_at_rest(root, path, name, status)):
                    has_changes |= self._defer(
                        _DeferredEntry(root, path, status), name, deferred.pop(name, None)
                    )

        # The entries that are left have changed, or are gone.
        self._outdated.update(sent)
        return has_changes or bool(sent or deferred)

    def _walk(self, root: Root, path: str, name: str) -> Iterator[tuple[str, str, os.stat_result]]:
        """Yield the path, the member name and the status of everything at `path`, parents first. Sockets,
        pipes and devices hold no data.
        """
        has_unwalked_parent = name == root.name
        try:
            status = os.lstat(path)
            if stat.S_ISLNK(status.st_mode) and links_to_version_folder(root, path):
                path = os.path.realpath(path)
                status = os.lstat(path)
                has_unwalked_parent = True
            children = list_names(path) if stat.S_ISDIR(status.st_mode) else []
        except (FileNotFoundError, NotADirectoryError):  # The application has just deleted it.
            return
        except OSError as error:
            self._report(root, name, "unreadable", error.strerror)
            return

        if stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            yield path, name, status
        for child in sorted(children):
            yield from self._walk(root, f"{path}/{child}", f"{name}/{child}")

        # The directory of this database is not walked, but its latest rows may be in a journal there.
        if has_unwalked_parent and is_sqlite(path, status):
            for suffix in self._journal_suffixes:
                yield from self._walk(root, path + suffix, name + suffix)

    def _send_if_at_rest(self, root: Root, path: str, name: str, status: os.stat_result) -> bool:
        """Send a file that will probably not change, and return whether that has been done. If it changes
        after all, it is merely sent twice.
        """
        if not stat.S_ISREG(status.st_mode):
            return False
        if not name.startswith(f"{root.name}/") and (name != root.name or is_sqlite(path, status)):
            return False  # See `_write_lone_database`.
        if self._is_live and is_recent(status) and self._spool.has_ample_space(status.st_size):
            return False

        try:
            file = open_file(path)
        except OSError:
            return False
        with file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode) or not is_settled(file, status):
                return False
            self._write_file(root, name, status, file, status.st_size)

        self._sent[name] = identify(status)
        return True

    def _defer(self, entry: _DeferredEntry, name: str, previous: _DeferredEntry | None) -> bool:
        """Keep an entry for the end, and return whether it differs from that of the previous scan."""
        if previous is not None:
            entry.copy = previous.copy
            if previous.is_settled and _identify_entry(previous.status) == _identify_entry(entry.status):
                self._deferred[name] = replace(previous, status=entry.status)
                return False

        try:
            has_differed = self._read_entry(entry)
        except OSError as error:
            if error.filename == self._scratch:
                raise
            if isinstance(error, FileNotFoundError):  # The application may have renamed it.
                return True
            self._report(entry.root, name, "unreadable", error.strerror)
            return False

        self._deferred[name] = entry
        if previous is None or has_differed:
            return True
        return _identify_entry(previous.status) != _identify_entry(entry.status)

    def _read_entry(self, entry: _DeferredEntry) -> bool:
        """Complete an entry, and return whether the contents of its copy had to change."""
        if not stat.S_ISREG(entry.status.st_mode):
            if stat.S_ISLNK(entry.status.st_mode):
                entry.target = os.readlink(entry.path)
            return False

        with open_file(entry.path) as file:
            entry.status = os.fstat(file.fileno())
            if not stat.S_ISREG(entry.status.st_mode):
                raise FileNotFoundError
            entry.is_settled = is_settled(file, entry.status)
            return self._spool.update(entry.copy, file, entry.status.st_size)

    # SQLite

    def _is_active_database(self, path: str, status: os.stat_result) -> bool:
        if not self._is_live or not is_sqlite(path, status):
            return False
        if not any(os.path.lexists(path + suffix) for suffix in self._journal_suffixes):
            return is_recent(status)

        # SQLite would apply or delete the journal of a database that no program uses, such as an upload.
        with suppress(OSError), open_file(path) as file:
            return not has_no_writer(file, status.st_uid)
        return False

    def _belongs_to_database(self, name: str) -> bool:
        if not self._databases:
            return False
        return any(name.removesuffix(end) in self._databases for end in self._journal_suffixes)

    def _copy_database(self) -> bool:
        """Copy the only active database through SQLite, and return whether that has worked."""
        (database,) = self._databases.values()
        self._spool.check_space(database.status.st_size)

        # The application's writers may wait for the copy, so the copy must never wait for a slow client.
        self._output.flush()
        descriptor, path = tempfile.mkstemp(prefix=_SCRATCH_PREFIX, dir=self._scratch)
        self._database_copy = open(descriptor, "rb")  # noqa: SIM115
        try:
            copy_sqlite(database.path, path, "rw", self._output.keep_alive)
        except (
            sqlite3.Error
        ):  # A visitor may have uploaded a broken database, which is a file like any other.
            return False
        finally:
            with suppress(FileNotFoundError):
                os.unlink(path)
        return True

    def _include_databases(self) -> None:
        """Let the next scans copy the databases and their journals like any other file."""
        self._databases.clear()
        if self._database_copy is not None:
            self._database_copy.close()
            self._database_copy = None

    def _write_lone_database(self, root: Root, journals: Sequence[str]) -> None:
        """Write a root that is a database. The archive has no place for its journals, so they are applied."""
        entries = {suffix: self._deferred[root.name + suffix] for suffix in ("", *journals)}
        self._spool.check_space(sum(entry.copy.size for entry in entries.values()))

        with tempfile.TemporaryDirectory(prefix=_SCRATCH_PREFIX, dir=self._scratch) as directory:
            path = f"{directory}/database"
            for suffix, entry in entries.items():
                with open(path + suffix, "wb") as file:
                    file.writelines(self._spool.read(entry.copy))
            try:
                with closing(sqlite3.connect(path)) as database:
                    database.executescript("PRAGMA synchronous = OFF; PRAGMA wal_checkpoint(TRUNCATE)")
            except sqlite3.Error as error:
                self._report(root, root.name, "unreadable", str(error))
                return
            copy = open_file(path)

        with copy:
            self._write_file(root, root.name, entries[""].status, copy, os.fstat(copy.fileno()).st_size)

    # Writing members

    def _write_whiteouts(self, root: Root) -> None:
        whiteouts = set()
        for name in self._outdated:
            if not f"{name}/".startswith(f"{root.name}/"):
                continue
            if root.name not in self._deferred:
                raise FileNotFoundError(errno.ENOENT, "it was removed meanwhile", root.path)

            # The directories that are gone must go too.
            while name != root.name and not self._is_deferred_directory(os.path.dirname(name)):
                name = os.path.dirname(name)
            whiteouts.add(name)

        for name in sorted(whiteouts):
            header = tarfile.TarInfo(name)
            header.type = WHITEOUT
            self._output.write(root.number, header.tobuf(tarfile.GNU_FORMAT))

    def _is_deferred_directory(self, name: str) -> bool:
        return name in self._deferred and stat.S_ISDIR(self._deferred[name].status.st_mode)

    def _write_deferred_entries(self, root: Root) -> None:
        if journals := [end for end in self._journal_suffixes if root.name + end in self._deferred]:
            if root.name in self._deferred:
                self._write_lone_database(root, journals)
            return

        for name, entry in self._deferred.items():
            if entry.root is not root:
                continue
            if stat.S_ISDIR(entry.status.st_mode):
                self._write_header(root, name, entry.status, tarfile.DIRTYPE)
            elif stat.S_ISLNK(entry.status.st_mode):
                self._write_header(root, name, entry.status, tarfile.SYMTYPE, target=entry.target)
                self._check_link_target(root, entry.path, name)
            else:
                self._write_blocks(root, name, entry.status, self._spool.read(entry.copy), entry.copy.size)

        for name, entry in self._databases.items():
            if entry.root is root and (copy := self._database_copy) is not None:
                self._write_file(root, name, entry.status, copy, os.fstat(copy.fileno()).st_size)

    def _check_link_target(self, root: Root, path: str, name: str) -> None:
        """Report a link in a persistent path whose target the backup lacks.

        In a volume, a link's target depends on the mounts of the service's container, which are unknown here.
        """
        if root.links is None or not os.path.exists(path):
            return

        target = os.path.realpath(path)
        if not any(f"{target}/".startswith(f"{other}/") for other in self._all_paths):
            self._report(root, name, "link", os.fsencode(target).decode(errors="replace"))

    def _write_file(self, root: Root, name: str, status: os.stat_result, file: IO[bytes], size: int) -> None:
        self._write_blocks(root, name, status, _read_padded(file, size), size)

    def _write_blocks(
        self, root: Root, name: str, status: os.stat_result, blocks: Iterator[bytes], size: int
    ) -> None:
        self._write_header(root, name, status, tarfile.REGTYPE, size=size)
        for block in blocks:
            self._output.write(root.number, block)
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
        self._findings.append({"number": root.number, "path": path, "kind": kind, "detail": detail or ""})


def _identify_entry(status: os.stat_result) -> int | None:
    """The times of a directory do not count. A scan sees its entries, and a journal comes and goes there."""
    return None if stat.S_ISDIR(status.st_mode) else identify(status)


def _has_changed(entry: _DeferredEntry) -> bool:
    try:
        return identify(os.lstat(entry.path)) != identify(entry.status)
    except OSError:
        return True


def _read_padded(file: IO[bytes], size: int) -> Iterator[bytes]:
    """Yield `size` bytes of a file. If it has shrunk, zeros make up for what the header has announced."""
    while size:
        count = min(BLOCK_BYTES, size)
        block = file.read(count) or bytes(count)
        yield block
        size -= len(block)


def _remove_abandoned_scratch(directory: str) -> None:
    """Remove the files that SQLite was working on when an earlier tool was killed."""
    for name in os.listdir(directory):
        with suppress(FileNotFoundError):
            if name.startswith(_SCRATCH_PREFIX) and not is_recent(os.lstat(f"{directory}/{name}")):
                remove_tree(f"{directory}/{name}")


def pack(request: Message, input: IO[bytes], output: Output) -> NoReturn:
    """Carry out a request to pack, and those that follow it."""
    # An engine would keep accepting output that nobody receives, so the end of the input must be noticed.
    requests: SimpleQueue[Message] = SimpleQueue()
    threading.Thread(target=_read_requests, args=(input, requests), daemon=True).start()

    while True:
        roots = [Root(**fields) for fields in request["roots"]]
        with closing(Packer(request, roots, output)) as packer:
            output.send({"is_consistent": packer.pack()})

            while requests.get()["command"] == "copy-frozen":
                packer.copy_frozen()
                output.send({})
            output.send(packer.finish())

        request = requests.get()


def _read_requests(input: IO[bytes], requests: "SimpleQueue[Message]") -> None:
    with suppress(OSError, ValueError):
        for line in input:
            requests.put(json.loads(line))
    os._exit(0)
