"""Stores the output and the job records of one service in an SQLite file of limited size.

SQLite finds the last lines of a quiet replica without holding the GIL, survives a crash in the middle of a
write, and lets two load balancer processes use the file at once. All methods block, so `archive` calls them
in a thread. They raise `OSError`.
"""

# Statements are composed of constants only. All values are parameters.
# ruff: noqa: S608

from __future__ import annotations

import os
import shutil
import struct
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from loadbalancer.fleet.model.output_feed import TimedLine
from loadbalancer.platform.logs.chunks import Chunk, OutputFilter, OutputKind, OutputOrigin
from loadbalancer.util import private_files

if TYPE_CHECKING:
    import sqlite3

FILE_NAME = "output.sqlite3"

JOURNAL_RESERVE_BYTES = 3 * 2**20
"""The part of the size limit that is left for the write-ahead log and for the next write."""

EVICTION_STEP_BYTES = 512 * 1024
"""How much output one transaction deletes. Small transactions keep the write-ahead log small."""

HEARTBEAT_WEIGHT = 16
"""Heartbeat lines count this many times when the largest share of the file is chosen for eviction."""

PAGE_LINES = 1000
"""A page of `read_page` ends with the chunk that reaches this number of lines."""

MAX_JOB_RECORDS = 100

LOCK_TIMEOUT_SECONDS = 2.0
"""How long to wait for a write of another process."""

_SETUP = """
PRAGMA auto_vacuum = INCREMENTAL;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA wal_autocheckpoint = 128;
PRAGMA journal_size_limit = 524288;
PRAGMA secure_delete = FAST;
PRAGMA cache_size = -256;
PRAGMA temp_store = MEMORY;
CREATE TABLE IF NOT EXISTS output (
    id INTEGER PRIMARY KEY AUTOINCREMENT,
    hostname TEXT, process TEXT, version INTEGER, instance TEXT, kind INTEGER,
    last_time INTEGER, size INTEGER, times BLOB, text BLOB
);
CREATE INDEX IF NOT EXISTS output_by_hostname ON output (hostname);
CREATE INDEX IF NOT EXISTS output_by_instance ON output (instance);
CREATE TABLE IF NOT EXISTS evictions (process TEXT PRIMARY KEY, last_time INTEGER);
CREATE TABLE IF NOT EXISTS jobs (id TEXT PRIMARY KEY, record TEXT);
"""

_SHARE = f"CASE kind WHEN {OutputKind.HEARTBEAT.value} THEN '' ELSE process END"
"""The share of the file that a row belongs to. The heartbeat lines of all replicas form one share."""

_COLUMNS = "id, hostname, process, version, instance, kind, times, text"


class LogDatabase:
    """The log file in `folder`. It is created by the first write."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / FILE_NAME
        self._connection: sqlite3.Connection | None = None
        self._lock = threading.Lock()
        """A thread keeps running after the task that awaited it was cancelled."""

    def write(self, chunks: Sequence[Chunk], jobs: Mapping[str, str], size_limit: int) -> None:
        """Append output and replace job records, all or nothing. Old output makes room if necessary.

        Args:
            jobs: The records, by job ID.
        """
        with self._connect() as connection:
            _evict(connection, size_limit - JOURNAL_RESERVE_BYTES)
            with connection:
                connection.executemany(
                    "INSERT INTO output VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?)", map(_encode, chunks)
                )
                if jobs:
                    connection.executemany("REPLACE INTO jobs VALUES (?, ?)", jobs.items())
                    connection.execute(
                        "DELETE FROM jobs WHERE rowid <= (SELECT max(rowid) FROM jobs) - ?", [MAX_JOB_RECORDS]
                    )

    def read_last_id(self) -> int:
        """Return the ID of the newest chunk, or 0 if there is none. IDs only ever grow."""
        with self._query("SELECT max(id) FROM output") as rows:
            return next(rows, (0,))[0] or 0

    def read_position(self, instance: str) -> int:
        """Return the time of an instance's last stored line, or 0 if there is none."""
        with self._query(
            "SELECT last_time FROM output WHERE instance = ? ORDER BY id DESC", [instance]
        ) as rows:
            return int(next(rows, (0,))[0])

    def read_eviction_time(self, process: str | None) -> int:
        """Return the time of the newest evicted line of a process type or of all, or 0 if there is none."""
        statement = "SELECT max(last_time) FROM evictions WHERE process = coalesce(?, process)"
        with self._query(statement, [process]) as rows:
            return next(rows, (0,))[0] or 0

    def read_tail(self, selection: OutputFilter, count: int, last_id: int) -> list[Chunk]:
        """Return the newest selected chunks up to `last_id`, as many as hold `count` lines."""
        condition, values = _build_condition(selection)
        statement = f"SELECT {_COLUMNS} FROM output WHERE {condition} AND id <= ? ORDER BY id DESC"
        with self._query(statement, [*values, last_id]) as rows:
            return _collect(rows, selection, count)[0][::-1]

    def read_page(self, selection: OutputFilter, after_id: int, last_id: int) -> tuple[list[Chunk], int]:
        """Return the next selected chunks after `after_id` and up to `last_id`, and the last one's ID."""
        condition, values = _build_condition(selection)
        statement = f"SELECT {_COLUMNS} FROM output WHERE {condition} AND id > ? AND id <= ? ORDER BY id"
        with self._query(statement, [*values, after_id, last_id]) as rows:
            return _collect(rows, selection, PAGE_LINES)

    def read_jobs(self) -> dict[str, str]:
        """Return the job records by ID, starting with the one that changed longest ago."""
        with self._query("SELECT id, record FROM jobs ORDER BY rowid") as rows:
            return dict(rows)

    def close(self) -> None:
        with self._lock:
            self._disconnect()

    def delete(self) -> None:
        """Close the file and delete its folder."""
        self.close()
        with suppress(FileNotFoundError):
            shutil.rmtree(self.file.parent)

    @contextmanager
    def _query(self, statement: str, values: Sequence[Any] = ()) -> Iterator[Iterator[Any]]:
        if not os.path.exists(self.file):
            yield iter(())
            return
        with self._connect() as connection, closing(connection.execute(statement, values)) as rows:
            yield rows

    @contextmanager
    def _connect(self) -> Iterator[sqlite3.Connection]:
        try:
            import sqlite3  # A Python that was built without it must still serve.
        except ImportError:
            raise OSError("this Python was built without the module sqlite3") from None

        with self._lock:
            try:
                if self._connection is None or not self.file.exists():
                    self._disconnect()
                    private_files.make_folder(self.file.parent)
                    if not self.file.exists():
                        self.file.touch(0o600)  # SQLite gives its other files the same permissions.
                    self._connection = sqlite3.connect(
                        self.file, timeout=LOCK_TIMEOUT_SECONDS, check_same_thread=False
                    )
                    self._connection.executescript(_SETUP)

                yield self._connection
            except sqlite3.Error as error:
                self._disconnect()
                if getattr(error, "sqlite_errorcode", 0) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                    self.file.replace(self.file.with_suffix(".damaged"))  # The next write starts afresh.
                raise OSError(str(error)) from error

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _evict(connection: sqlite3.Connection, limit: int) -> None:
    """If the data exceeds `limit` bytes, delete a tenth of it or more.

    The oldest output of the process type that has the most goes first, so that a flood of one type does not
    erase the history of the others.
    """
    used, total = _measure(connection)
    if used > limit:
        shares: dict[str, int] = dict(
            connection.execute(f"SELECT {_SHARE}, sum(size) FROM output GROUP BY 1")
        )
        while shares and _measure(connection)[0] > limit * 0.9:
            share = max(shares, key=lambda name: shares[name] * (1 if name else HEARTBEAT_WEIGHT))
            if freed := _evict_oldest(connection, share):
                shares[share] -= freed
            else:
                del shares[share]

    # Free pages are reused, so the file has to shrink only after the limit was lowered.
    while total > limit + JOURNAL_RESERVE_BYTES // 3:
        connection.executescript("PRAGMA incremental_vacuum(128)")
        previous, total = total, _measure(connection)[1]
        if total == previous:
            break


def _evict_oldest(connection: sqlite3.Connection, share: str) -> int:
    """Delete the oldest chunks of a share, and return their size."""
    freed = last_id = last_time = 0
    statement = f"SELECT id, size, last_time FROM output WHERE {_SHARE} = ? ORDER BY id"
    with closing(connection.execute(statement, [share])) as rows:
        while freed < EVICTION_STEP_BYTES and (row := rows.fetchone()):
            last_id, size, last_time = row
            freed += size
    with connection:
        connection.execute(f"DELETE FROM output WHERE {_SHARE} = ? AND id <= ?", [share, last_id])
        if share and freed:
            connection.execute("REPLACE INTO evictions VALUES (?, ?)", [share, last_time])
    return freed


def _measure(connection: sqlite3.Connection) -> tuple[int, int]:
    """Return the bytes in use and the size of the file."""
    page_size, pages, free_pages = (
        connection.execute(f"PRAGMA {name}").fetchone()[0]
        for name in ("page_size", "page_count", "freelist_count")
    )
    return (pages - free_pages) * page_size, pages * page_size


def _build_condition(selection: OutputFilter) -> tuple[str, list[Any]]:
    """Return the SQL condition of a filter, and the values of its parameters."""
    conditions = ["last_time >= ?", f"kind IN ({', '.join('?' * len(selection.kinds))})"]
    values: list[Any] = [selection.since, *map(int, selection.kinds)]
    for column in ("hostname", "process", "version", "instance"):
        if (value := getattr(selection, column)) is not None:
            conditions.append(f"{column} = ?")
            values.append(value)
    conditions.append(f"hostname NOT IN ({', '.join('?' * len(selection.excluded_hostnames))})")
    return " AND ".join(conditions), [*values, *selection.excluded_hostnames]


def _collect(rows: Iterator[Any], selection: OutputFilter, count: int) -> tuple[list[Chunk], int]:
    """Decode rows until they have given `count` lines. Return the chunks and the ID of the last row."""
    chunks: list[Chunk] = []
    id = 0
    while count > 0 and (row := next(rows, None)):
        id, hostname, process, version, instance, kind, times, text = row
        lines = map(TimedLine, struct.unpack(f"<{len(times) // 8}q", times), text.decode().split("\n"))
        chunk = Chunk(OutputOrigin(hostname, process, version, instance), [*lines], OutputKind(kind))
        for selected in selection.select([chunk]):
            chunks.append(selected)
            count -= len(selected.lines)
    return chunks, id


def _encode(chunk: Chunk) -> tuple[Any, ...]:
    origin = chunk.origin
    times = struct.pack(f"<{len(chunk.lines)}q", *(line.time for line in chunk.lines))
    text = "\n".join(line.text.replace("\n", " ") for line in chunk.lines).encode(errors="replace")
    last_time = max(line.time for line in chunk.lines)
    source = (origin.hostname, origin.process, origin.version, origin.instance, chunk.kind.value)
    return (*source, last_time, chunk.size, times, text)
