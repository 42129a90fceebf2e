"""The databases whose files are of no use if they are copied while their program runs. No I/O."""

from typing import NamedTuple


class DatabaseKind(NamedTuple):
    """How to recognize the directory of a database, and how to back it up while it runs.

    Args:
        markers: Patterns of the entries that the directory has. That of a directory ends with a slash.
        files: Patterns of all its entries that belong to the database. If no marker is a directory, a
            visitor could upload files with those names, which must not take the other uploads with them.
        dump_command: Empty if the database is part of an application, or has no such command.
    """

    markers: tuple[str, ...]
    dump_command: str = ""
    files: tuple[str, ...] = ("*",)


DATABASE_KINDS = {
    "PostgreSQL": DatabaseKind(("PG_VERSION", "global/"), "pg_dump"),
    "MariaDB": DatabaseKind(("aria_log_control", "mysql/"), "mariadb-dump --single-transaction"),
    "MySQL": DatabaseKind(("ibdata1", "mysql/"), "mysqldump --single-transaction"),
    "MongoDB": DatabaseKind(("WiredTiger", "WiredTiger.wt", "journal/"), "mongodump"),
    "Redis": DatabaseKind(("*.aof.manifest",), "redis-cli --rdb", files=("*.aof.*",)),
    "ClickHouse": DatabaseKind(("metadata/", "store/", "uuid"), "clickhouse-client --query 'BACKUP …'"),
    "Elasticsearch": DatabaseKind(("_state/", "node.lock")),
    "Prometheus": DatabaseKind(("chunks_head/", "wal/", "queries.active")),
    "LevelDB or RocksDB": DatabaseKind(
        ("CURRENT", "LOCK", "MANIFEST-*"),
        files=("CURRENT", "LOCK", "MANIFEST-*", "OPTIONS-*", "IDENTITY", "LOG*", "*.log", "*.ldb", "*.sst"),
    ),
    "LMDB": DatabaseKind(("data.mdb", "lock.mdb"), "mdb_copy", files=("data.mdb", "lock.mdb")),
}

DATABASE_PATTERNS = {name: (kind.markers, kind.files) for name, kind in DATABASE_KINDS.items()}
"""The form in which the data tool gets them."""

DATABASE_FILE_SUFFIXES = (".db", ".db3", ".sqlite", ".sqlite3", ".duckdb", ".dbm")
"""Such a file is updated in place. Unless SQLite can read it, it is copied only while it does not change."""


def explain_live_database(name: str) -> str:
    """Return why a database is left out, and what to do. `name` is empty if its kind is unknown."""
    kind = DATABASE_KINDS.get(name)
    advice = "back it up with its own tools"
    if kind is not None and kind.dump_command:
        advice = f"dump it with `{kind.dump_command}`"

    database = f"{name} database" if name else "database"
    return f"is a live {database}; {advice}, or use `backup --move`"
