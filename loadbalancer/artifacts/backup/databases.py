"""The databases whose files are of no use if they are copied while their program runs. No I/O."""

from typing import NamedTuple


class DatabaseKind(NamedTuple):
    """How to recognize the directory of a database, and how to back it up while it runs.

    Args:
        markers: Entries that the directory has. One alone could be a file that a visitor has uploaded.
        dump_command: Empty if the database is part of an application, or has no such command.
    """

    markers: tuple[str, ...]
    dump_command: str = ""


DATABASE_KINDS = {
    "PostgreSQL": DatabaseKind(("PG_VERSION", "global"), "pg_dump"),
    "MariaDB": DatabaseKind(("aria_log_control", "mysql"), "mariadb-dump --single-transaction"),
    "MySQL": DatabaseKind(("ibdata1", "mysql"), "mysqldump --single-transaction"),
    "MongoDB": DatabaseKind(("WiredTiger", "WiredTiger.wt"), "mongodump"),
    "Redis": DatabaseKind(("appendonlydir",), "redis-cli --rdb"),
    "ClickHouse": DatabaseKind(("metadata", "store", "uuid"), "clickhouse-client --query 'BACKUP …'"),
    "Elasticsearch": DatabaseKind(("_state", "node.lock")),
    "Prometheus": DatabaseKind(("chunks_head", "wal")),
    "LevelDB or RocksDB": DatabaseKind(("CURRENT", "LOCK")),
    "LMDB": DatabaseKind(("data.mdb", "lock.mdb"), "mdb_copy"),
}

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
