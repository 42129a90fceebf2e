"""Migrates the list of services. No I/O."""

from pathlib import PurePosixPath
from posixpath import normpath

from loadbalancer.migrations.formats import Json, migrate
from loadbalancer.migrations.route_disguise import reveal_routes

_SYSTEM_DIRECTORIES = ("/dev", "/proc", "/run", "/sys", "/var/run")
"""Mounts of these hold no data, and have no owner."""


def migrate_service_list(document: Json) -> Json:
    """Return the list of services in the current format. See `formats.migrate` for the errors."""
    # The list had no number before format 3.
    return migrate(document, {2: _convert_2_to_3})


def migrate_entry(entry: Json) -> Json:
    """Return one service's entry in the current format. This is for an entry outside the list, as in a
    backup, where it has no format number. Raises `ValueError` if it is malformed.
    """
    migrated: Json = migrate_service_list({"services": [entry]})["services"][0]
    return migrated


def migrate_loaded_config(config: Json) -> Json:
    """Like `migrate_entry`, for the configuration that a standby offers to its leader."""
    migrated: Json = migrate_service_list({"given": config})["given"]
    return migrated


def _convert_2_to_3(state: Json) -> None:
    for entry in _list_entries(state):
        _merge_overrides(entry)
        if "options" in entry:
            entry["options"] = reveal_routes(entry["options"])
    _add_volume_owners(state)


def _list_entries(state: Json) -> list[Json]:
    rollbacks = [group.get("rollback") or {} for group in state.get("groups", {}).values()]
    removals = [*rollbacks, *state.get("list_changes", {}).values()]
    return [
        *state.get("given", {}).get("services", ()),
        *state.get("wanted", ()),
        *state.get("services", ()),
        *(entry for removal in removals for entry in removal.get("removed", ())),
    ]


def _merge_overrides(entry: Json) -> None:
    """Releases up to 1.2.0 stored two kinds of values beside the options that they overrode: the access
    controls in effect as `gates`, and the persistent paths of a failed change as `held_paths`.
    """
    gates, held = entry.pop("gates", None) or {}, entry.pop("held_paths", None) or ()
    if not gates and not held:
        return

    options = entry.get("options", {}) | gates
    options = {name: value for name, value in options.items() if value or name not in gates}

    # A directory covers the paths inside it, and `persist` must not name both.
    paths = {PurePosixPath(path): path for path in (*held, *options.get("persist", ()))}
    if paths:
        options["persist"] = [text for path, text in paths.items() if paths.keys().isdisjoint(path.parents)]
    entry["options"] = options


def _add_volume_owners(state: Json) -> None:
    """The first releases with projects stored no owners: a volume belonged to its first writer."""
    owners: dict[str, str] = {}
    for entry in state.get("wanted", ()):
        for volume in entry.get("options", {}).get("volume", ()):
            source, has_source, rest = volume.partition(":")
            is_writable = "ro" not in rest.partition(":")[2].split(",")
            is_data = not any(map(PurePosixPath(normpath(source)).is_relative_to, _SYSTEM_DIRECTORIES))
            if has_source and is_writable and is_data:
                owners.setdefault(normpath(source), entry.get("project", ""))

    # The server's own configuration owns a volume only while it mounts it, so that is not stored.
    if by_project := {source: project for source, project in owners.items() if project}:
        state.setdefault("volume_owners", by_project)
