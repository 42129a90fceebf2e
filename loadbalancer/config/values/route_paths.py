"""The paths of route tables, and where their redirects lead. No I/O.

A route's path has no trailing slash, unless it is `/`.
"""

import re
from collections.abc import Collection, Mapping

MAX_REDIRECTS = 20
"""A longer chain of redirects counts as a loop, as it does in browsers (WHATWG Fetch, section 4.4)."""

_REDIRECT_TARGET = re.compile(
    r"(?:https?://(?:(?:[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:]+\])(?::[0-9]{1,5})?))?"
    r"(?:(?:/(?!\.\.?(?:/|\Z))(?:[A-Za-z0-9._~!&'()+,=:@-]|%[0-9A-Fa-f]{2})+)*/?)"
)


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
    if not target or not _REDIRECT_TARGET.fullmatch(target):
        raise ValueError(
            "must be a path such as /new or a URL such as https://example.com/new, without a query, a "
            "wildcard or a variable; the redirect keeps the rest of the request's path, and its query"
        )
    return target


def find_redirect(redirects: Mapping[str, str], path: str, authorities: Collection[str]) -> str:
    """Return where the longest matching route redirects a path, or an empty string if none does.

    The rest of the path is kept. But a route whose target lies below itself, as from `/docs` to `/docs/`,
    redirects only its own path, because it would otherwise redirect the target too.

    Args:
        redirects: The target of each route that has one.
        authorities: The hosts, in lowercase and with any port, by which a URL leads back to these routes.
    """
    for route in sorted((route for route in redirects if is_below(path, route)), key=len, reverse=True):
        target = redirects[route]
        if path == route:
            return target

        own_path = _get_own_path(target, authorities)
        if not (own_path and is_below(own_path, route)):
            return target.rstrip("/") + path.removeprefix(route.rstrip("/"))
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
    scheme, separator, rest = location.partition("://")
    if location.startswith("/") or not separator:
        return location

    authority, _, path = rest.partition("/")
    authority = authority.lower().removesuffix(":443" if scheme == "https" else ":80")
    return f"/{path}" if authority in authorities else ""
