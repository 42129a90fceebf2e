"""Migrates the manifest of a backup. No I/O.

A backup has its own format number, because it also describes the members of the file:

    1   code, without data (release 1.2.0)
    2   data too (1.4.0)
    3   data with members that delete earlier ones (1.5.0)
    4   the services in the stored format 3 (2.0.0)

Each format can express all that the one before it can. A restore passes the services in a manifest through
the migrations of `service_state` and `service_list`.
"""

from loadbalancer.migrations.formats import Json

BACKUP_FORMAT = 4
"""The format of this release's backups."""

_LAST_FORMAT_OF_1_X = 3


def choose_format(described: int) -> int:
    """Return the format of a backup, given the one in the server's description of itself.

    A backup before an upgrade must be one that the old server can restore. Such a server describes itself in
    format 1, whatever its data needs.
    """
    return max(described, _LAST_FORMAT_OF_1_X)


def migrate_manifest(manifest: Json) -> Json:
    """Return a manifest in the current shape. It keeps its format number."""
    # Release 1.4.0 left running databases out without an error, even if they were all the data. Its manual
    # had them dump themselves into another volume.
    return manifest | {"skips_databases": str(manifest.get("release")).startswith("1.4.")}
