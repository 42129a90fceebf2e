"""Finds the dump from which a user can load a database that a backup lacks.

A dump is recognized by its name alone, so the result is only advice.
"""

import re
from collections.abc import Sequence

from loadbalancer.artifacts.backup.file import BackupReader
from loadbalancer.artifacts.backup.format import ServiceBackup
from loadbalancer.artifacts.backup.selection import describe_all, list_declared, list_lacking
from loadbalancer.util.clock_and_random import to_datetime

_DUMP_NAME = re.compile(r".*\.(dump|pgdump|sql|rdb|archive)(\.(gz|bz2|xz|zst))?", re.IGNORECASE | re.DOTALL)


def advise_on_dumps(reader: BackupReader, project: str) -> list[str]:
    """Return a line for each project of which the backup lacks data. An empty `project` selects all."""
    manifest = reader.manifest

    # A backup that skips databases may be that of a server whose only data was one.
    if not manifest.data and not manifest.skips_databases:
        return []

    lines = []
    for owner in dict.fromkeys(service.owner for service in manifest.services):
        services = [service for service in manifest.services if service.owner == owner]
        lacking = list_lacking(list_declared(services), manifest.data)
        if not lacking or project not in ("", owner):
            continue

        advice = "this backup seems to have no dump of it"
        if dump := _describe_newest_dump(reader, services):
            advice = f"restore the rest, and then load the database from the dump {dump}"
        lines.append(f"if {describe_all(lacking)} held a database, {advice}")
    return lines


def _describe_newest_dump(reader: BackupReader, services: Sequence[ServiceBackup]) -> str:
    dumps = []
    for entry in list_declared(services):
        if archive := reader.manifest.data.get(entry.data.location):
            for path, modified_at in reader.list_files(archive):
                if _DUMP_NAME.fullmatch(path):
                    dumps.append((modified_at, f"{path} in {entry.describe()}"))
    if not dumps:
        return ""

    modified_at, place = max(dumps)
    return f"{place}, of {to_datetime(modified_at):%Y-%m-%d %H:%M} UTC"
