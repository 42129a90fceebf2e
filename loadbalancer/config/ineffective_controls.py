"""Finds the values that leave open what they seem to protect. No I/O.

`unsafe_settings` refuses them. A value that admits fewer clients than it seems to gets only a notice.
"""

import json
from collections.abc import Collection, Iterator, Sequence

from loadbalancer.config.lints.entries import find_labeled_control
from loadbalancer.config.lints.headers import describe_header_pattern, describe_kept_header
from loadbalancer.config.lints.names import describe_switch
from loadbalancer.config.lints.paths import (
    describe_prefix,
    describe_url,
    guess_intended_paths,
    guess_private_paths,
    is_outside_routes,
)
from loadbalancer.config.lints.placeholders import describe_placeholder
from loadbalancer.config.options.middleware import to_key
from loadbalancer.config.options.routes import RouteSettings
from loadbalancer.config.raw_options import PROTECTING_OPTIONS
from loadbalancer.config.settings import Settings
from loadbalancer.config.values.path_patterns import to_exact_entry
from loadbalancer.config.values.validators import get_entry_name

_NO_REQUESTS_PROBLEM = (
    "protects nothing, because this table names no web process; move the key to the service that gets the "
    "requests, or remove it; if this service is a website, and no database, set web = true"
)


def check_controls(settings: Settings, routes: RouteSettings) -> Iterator[tuple[str, str]]:
    """Yield the key and the problem of each such value of a service."""
    prefixes = () if routes.strip_path else routes.paths
    entries = set(settings.private)
    problems = {
        "private": [_describe_private_entry(entry, entries, prefixes) for entry in settings.private],
        "path": [*map(_describe_service_path, routes.paths)] if settings.is_protected else [],
        "route": [_describe_route(path) for path, route in settings.route.items() if route.has_controls],
        "forward-auth": [_describe_auth_url(settings.forward_auth)],
        "forward-auth-header": [
            describe_header_pattern(name) or describe_switch(name) for name in settings.forward_auth_header
        ],
        "request-header": [*map(describe_kept_header, settings.request_header)],
        "label": [_describe_label(label, settings) for label in settings.label],
    }
    yield from ((key, problem) for key, found in problems.items() for problem in found if problem)

    # A line that is appended to a file lands in its last table, which is often a database's.
    if not settings.web and (settings.private or _has_protected_part(settings)):
        names = (*PROTECTING_OPTIONS, "private", "route")
        key = next(to_key(name) for name in names if getattr(settings, name))
        yield key, _NO_REQUESTS_PROBLEM


def _has_protected_part(settings: Settings) -> bool:
    return settings.is_protected or any(route.is_protected for route in settings.route.values())


def _describe_private_entry(entry: str, entries: Collection[str], prefixes: Sequence[str]) -> str:
    """Check an entry of `private`. `prefixes` are the service's paths, unless it strips them."""
    if problem := describe_placeholder(entry):
        return f"{entry} {problem}"

    # Beside `/.env`, the entry `/.env.*` is meant as a pattern, and not as a regular expression.
    is_beside_stem = ".*" in entry and entry.partition(".*")[0] in entries
    meant = [entry] if is_beside_stem else guess_private_paths(entry)
    if not meant:
        return f"{entry} blocks no other path; list the paths, or protect the whole service with allow"

    if is_outside_routes(meant[0], prefixes):
        inside = [prefix.rstrip("/") + path for prefix in prefixes for path in meant]
        return (
            f"{entry} blocks nothing below {', '.join(prefixes)}, because it is compared with the whole "
            f"path; write {_format_value(inside)}, or move it to the service that gets that path"
        )

    if meant == [entry]:
        return ""

    problem = (
        f"{entry} misses the paths that it seems to block, because an entry names whole segments of one "
        f"path, and * is its only wildcard; write {_format_value(meant)}"
    )
    exact = to_exact_entry(entry)
    if guess_private_paths(exact) == [exact]:
        return f"{problem}; if you mean it literally, write {_format_value([exact])}"
    return problem


def _format_value(paths: Sequence[str]) -> str:
    return json.dumps(paths[0] if len(paths) == 1 else paths)


def _describe_service_path(path: str) -> str:
    problem = describe_placeholder(path) or describe_prefix(path)
    return problem and f"{problem}; if the path really has that character, protect the path above it"


def _describe_route(path: str) -> str:
    if not describe_prefix(path):
        return ""

    tables = " and ".join(f'route."{meant}"' for meant in guess_intended_paths(path))
    return (
        f"{path} is taken literally, so its controls miss the paths that it seems to name; give them to "
        f"{tables or 'the whole service'}; if the path really has that character, protect the path above it"
    )


def _describe_auth_url(url: str) -> str:
    problem = describe_placeholder(url) or describe_url(url)
    return problem and f"{problem}; if the URL really has that character, percent-encode it"


def _describe_label(label: str, settings: Settings) -> str:
    control = find_labeled_control(label)
    if not control or _has_protected_part(settings):
        return ""
    return (
        f"{get_entry_name(label)} is for another proxy, and the load balancer does not enforce it; set "
        f"{control}, or remove the label"
    )
