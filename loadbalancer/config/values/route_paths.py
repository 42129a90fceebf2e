"""The paths of route tables, and where their redirects lead. No I/O.

A route's path has no trailing slash, unless it is `/` or the route has nothing but a redirect. Only such a
route may have percent-escapes too, and their digits are in uppercase.
"""

import re
from collections.abc import Collection, Mapping
from urllib.parse import quote

MAX_REDIRECTS = 20
"""A longer chain of redirects counts as a loop, as it does in browsers (WHATWG Fetch, section 4.4)."""

_REDIRECT_TARGET = re.compile(
    r"(?:https?://(?:(?:[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:]+\])(?::[0-9]{1,5})?))?"
    r"(?:(?:/(?!\.\.?(?:/|\Z))(?:[A-Za-z0-9._~!&'()+,=:@-]|%[0-9A-Fa-f]{2})+)*/?)"
)
_FRAGMENT = re.compile(r"(?:[A-Za-z0-9._~!&'()+,=:@/?-]|%[0-9A-Fa-f]{2})+")

_ESCAPE = re.compile(r"%[0-9A-Fa-f]{2}")
_NEEDS_ESCAPE = re.compile(r"[^\0-\x7f]+| ")


def encode_path(path: str) -> str:
    """Return a path as browsers send it, with its spaces and its non-ASCII characters percent-encoded."""
    return _to_uppercase_escapes(_NEEDS_ESCAPE.sub(lambda match: quote(match[0], errors="replace"), path))


def _to_uppercase_escapes(path: str) -> str:
    return _ESCAPE.sub(lambda match: match[0].upper(), path)


def normalize_table_name(name: str) -> str:
    """Return the path of the route table with this name. Two tables must not have the same path."""
    return encode_path(name).rstrip("/") or "/"


def is_below(path: str, prefix: str) -> bool:
    """Return whether a path equals a prefix or lies below it."""
    return f"{path}/".startswith(prefix.rstrip("/") + "/")


def list_guarded_entries(route: str) -> list[str]:
    """Return the paths to which a route's controls apply, in the syntax of `private`.

    Rails takes an extension for the name of a format, so `/admin.json` runs the action of `/admin`.
    """
    return [route, f"{route}.*"]


def list_page_aliases(route: str) -> list[str]:
    """Return the other paths at which file servers serve the page that a route names. Its controls apply to
    these paths too, but not to those below them.
    """
    directory, _, name = route.rpartition("/")
    stem, _, extension = name.lower().rpartition(".")

    aliases = []
    if stem == "index" and extension in ("html", "htm", "php"):
        aliases.append(directory or "/")
    if stem.strip(".") and extension in ("html", "htm"):
        aliases.append(route.rpartition(".")[0])
    return aliases


def may_cover(route: str, path: str) -> bool:
    """Return whether the controls of a route apply to a path of the configuration, such as another route."""
    return is_below(path.lower(), route.lower()) or path.lower().startswith(f"{route.lower()}.")


def check_redirect(target: str) -> str:
    """Return the value of `redirect` if it is valid, or raise `ValueError`."""
    if _is_valid_target(target):
        return target

    if _is_valid_target(encoded := encode_path(target)):
        raise ValueError(f"must have its spaces and non-ASCII characters percent-encoded; write {encoded}")
    raise ValueError(
        "must be a path such as /new or a URL such as https://example.com/new, without a query, a "
        "wildcard or a variable; the redirect keeps the rest of the request's path, and its query"
    )


def _is_valid_target(target: str) -> bool:
    location, mark, fragment = target.partition("#")
    return bool(
        location and _REDIRECT_TARGET.fullmatch(location) and (not mark or _FRAGMENT.fullmatch(fragment))
    )


def find_redirect(redirects: Mapping[str, str], path: str, authorities: Collection[str]) -> str:
    """Return where the longest matching route redirects a path, or an empty string if none does.

    The rest of the path is kept. But a route whose target lies below itself, as from `/docs` to `/docs/`,
    redirects only its own path, because it would otherwise redirect the target too.

    A route that ends in a slash leads to its target as written, whether the path has that slash or not.

    Args:
        redirects: The target of each route that has one.
        authorities: The hosts, in lowercase and with any port, by which a URL leads back to these routes.
    """
    compared = _to_uppercase_escapes(path)

    for route in sorted((route for route in redirects if is_below(compared, route)), key=len, reverse=True):
        target, prefix = redirects[route], route.rstrip("/")
        own_path = _to_uppercase_escapes(_get_own_path(target, authorities))

        # A route from `/docs/` to `/docs` must leave its target alone.
        if compared == route or (compared == prefix and compared != own_path):
            return target

        if not (own_path and is_below(own_path, route)):
            location, mark, fragment = target.partition("#")
            return location.rstrip("/") + path[len(prefix) :] + mark + fragment
    return ""


def is_redirect_loop(redirects: Mapping[str, str], path: str, authorities: Collection[str]) -> bool:
    """Return whether the redirects from a path never end. The arguments are those of `find_redirect`."""
    for _ in range(MAX_REDIRECTS + 1):
        path = _get_own_path(find_redirect(redirects, path, authorities), authorities)
        if not path:
            return False
    return True


def _get_own_path(location: str, authorities: Collection[str]) -> str:
    """Return the path of a redirect's location, or an empty string if it leads to another site."""
    location = location.partition("#")[0]
    scheme, separator, rest = location.partition("://")
    if location.startswith("/") or not separator:
        return location

    authority, _, path = rest.partition("/")
    authority = authority.lower().removesuffix(":443" if scheme == "https" else ":80")
    return f"/{path}" if authority in authorities else ""
