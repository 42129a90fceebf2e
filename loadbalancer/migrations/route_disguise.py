"""Undoes the disguise in which releases 1.13 and 1.14 stored and sent route tables. No I/O.

Release 1.12 ignored route tables, so the paths of a protected route were also added to `private`, and listed
under `private_for_routes`. Release 1.13 rejected a redirect to `/#pricing`, so its fragment was moved into
the path of a further route, such as `/plans#pricing`.

The options come back exactly as they were configured, because the fingerprint of a change is their hash.
"""

from loadbalancer.migrations.formats import Json

_ADDED_ENTRIES = "private_for_routes"


def reveal_routes(options: Json) -> Json:
    """Return a service's options without the disguise. Options that have none come back unchanged."""
    return _reveal_protected_paths(_reveal_fragments(options))


def migrate_service_message(message: Json) -> Json:
    """Return a message with a service's options as this release sends it. A leader of 1.14 sends the route
    tables in a field of their own.
    """
    if not (routes := message.get("route_options")):
        return message
    return message | {"settings": reveal_routes(message.get("settings", {}) | routes)}


def _reveal_fragments(options: Json) -> Json:
    stored = options.get("route") or {}
    routes = {path: table for path, table in stored.items() if "#" not in path}

    # Release 1.13 may have given the redirect another target since, to which the fragment does not belong.
    for name in stored.keys() - routes.keys():
        path, _, fragment = name.partition("#")
        target = stored[name].get("redirect")
        if target and routes.get(path, {}).get("redirect") == target:
            routes[path] = routes[path] | {"redirect": f"{target}#{fragment}"}

    return options if routes == stored else _replace(options, "route", routes)


def _reveal_protected_paths(options: Json) -> Json:
    if _ADDED_ENTRIES not in options:
        return options

    # Release 1.12 may have dropped a route since. Its paths then stay private, so that nothing is opened.
    protected = {
        entry
        for path, table in (options.get("route") or {}).items()
        if table.get("allow") or table.get("basic_auth")
        for entry in _list_entries(path)
    }
    added = protected.intersection(options[_ADDED_ENTRIES])

    private = [entry for entry in options.get("private", ()) if entry not in added]
    return _replace(_replace(options, _ADDED_ENTRIES, None), "private", private)


def _list_entries(path: str) -> list[str]:
    """Return the entries of `private` that stood for a protected route."""
    directory, _, name = path.rpartition("/")
    stem, _, extension = name.lower().rpartition(".")

    entries = [path, f"{path}.*"]
    if stem == "index" and extension in ("html", "htm", "php"):
        entries.append(directory)
    if stem.strip(".") and extension in ("html", "htm"):
        entries.append(path.rpartition(".")[0])
    return entries


def _replace(options: Json, name: str, value: object) -> Json:
    """Return the options with one of them replaced. An empty one is not stored."""
    others = {other: stored for other, stored in options.items() if other != name}
    return others | {name: value} if value else others
