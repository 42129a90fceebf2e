"""Migrates the list of services. No I/O."""

from pathlib import PurePosixPath

from loadbalancer.migrations.formats import Json, migrate


def migrate_service_list(document: Json) -> Json:
    """Return the list of services in the current format. See `formats.migrate` for the errors."""
    # The list had no number before format 3.
    return migrate(document, {2: _convert_2_to_3})


def _convert_2_to_3(state: Json) -> None:
    for entry in _list_entries(state):
        _merge_overrides(entry)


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
