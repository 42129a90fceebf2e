"""Recognizes the databases that an application keeps in its version folder, outside its persistent paths.

A backup freezes nothing for the code, so a copy of their files could be torn. Declared data needs no such
guess.
"""

import fnmatch
import os
from typing import IO, NamedTuple

from loadbalancer.artifacts.disk import READ_BLOCK_BYTES

MAX_READ_ATTEMPTS = 3
"""How often a file is read if it keeps changing meanwhile."""


class DatabaseKind(NamedTuple):
    """How to recognize the directory of a database.

    Args:
        markers: Patterns of the entries that the directory has. That of a directory ends with a slash.
        files: Patterns of all its entries that belong to the database. If no marker is a directory, a
            visitor could upload files with those names, which must not take the other uploads with them.
    """

    markers: tuple[str, ...]
    files: tuple[str, ...] = ("*",)


DATABASE_KINDS = {
    "PostgreSQL": DatabaseKind(("PG_VERSION", "global/")),
    "MariaDB": DatabaseKind(("aria_log_control", "mysql/")),
    "MySQL": DatabaseKind(("ibdata1", "mysql/")),
    "MongoDB": DatabaseKind(("WiredTiger", "WiredTiger.wt", "journal/")),
    "Redis": DatabaseKind(("*.aof.manifest",), files=("*.aof.*",)),
    "ClickHouse": DatabaseKind(("metadata/", "store/", "uuid")),
    "Elasticsearch": DatabaseKind(("_state/", "node.lock")),
    "Prometheus": DatabaseKind(("chunks_head/", "wal/", "queries.active")),
    "LevelDB or RocksDB": DatabaseKind(
        ("CURRENT", "LOCK", "MANIFEST-*"),
        files=("CURRENT", "LOCK", "MANIFEST-*", "OPTIONS-*", "IDENTITY", "LOG*", "*.log", "*.ldb", "*.sst"),
    ),
    "LMDB": DatabaseKind(("data.mdb", "lock.mdb"), files=("data.mdb", "lock.mdb")),
}

DATABASE_FILE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3", ".duckdb", ".dbm")
"""Such a file is updated in place. Unless SQLite can read it, it is copied only while it does not change."""


def select_database_files(directory: str, names: list[str]) -> set[str]:
    """Return those of a directory's entries that belong to a database."""
    present = set(names)

    def has_marker(marker: str) -> bool:
        pattern = marker.removesuffix("/")
        matches = fnmatch.filter(names, pattern) if "*" in pattern else present & {pattern}
        return any(os.path.isdir(f"{directory}/{name}") == marker.endswith("/") for name in matches)

    for kind in DATABASE_KINDS.values():
        if all(map(has_marker, kind.markers)):
            return {name for pattern in kind.files for name in fnmatch.filter(names, pattern)}
    return set()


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
        while remaining and (block := file.read(min(READ_BLOCK_BYTES, remaining))):
            remaining -= copy.write(block)
        if _is_unchanged(file, status):
            return True
    return False
