"""Finds the patterns, quotes and lists of other tools in URLs and in the paths of files."""

import json
import posixpath
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from itertools import takewhile

from loadbalancer.config.values.path_patterns import ANY_DEPTH, EXACT_SUFFIX, is_pattern, parse_pattern

_URL_SEPARATOR = re.compile(r",|[:;|&+]+(?=/)")
_PARAMETER = re.compile(r"(?<=/):[A-Za-z_][^/]*|(?<=/)\*[a-z]+$")
_FOREIGN_SYNTAX = re.compile(r"[(\[{<'\"^|\\]|\$/?$|\.?\+/?$|\.\+|(?<=/)(?:[:!=]|~\*|\.\.\.)|;$")
_NEVER_LITERAL = re.compile(r",/|/:[A-Za-z_]")

# This is `.*` as in a regular expression. In `/**/.*` and `/*.*`, the dot is part of a pattern.
_ANY_TEXT = re.compile(r"(?<=[\w/])(?<!/\*\*/)\.\*")

# Underscores on both sides, as in /__debug__, make a whole name.
_NAME_START = re.compile(r"(?:-|/_+|/[^/_][^/]*_|/\.ht)$")

# A space is usually part of a name, as in "user uploads", unless it follows a final slash or an extension.
_FILE_SEPARATOR = re.compile(r"\s*[,;]\s*|(?<=/)\s+")
_SPACE_AFTER_EXTENSION = re.compile(r"(\.[a-z]\w*)\s+")


def guess_intended_paths(path: str) -> list[str]:
    """Return the paths that a value seems to mean, without the syntax of other tools."""
    return [*filter(None, map(_cut_foreign_syntax, _split_list(path)))]


def _split_list(path: str) -> list[str]:
    return [f"/{part.lstrip('/')}" for part in _URL_SEPARATOR.split(path) if part]


def _cut_foreign_syntax(path: str) -> str:
    match = _FOREIGN_SYNTAX.search(path)
    return path[: match.start()].rstrip("/.+") if match else path


def describe_prefix(path: str) -> str:
    """Check a URL path that is compared literally. Stars are left to the caller."""
    if match := _FOREIGN_SYNTAX.search(path):
        plain = _cut_foreign_syntax(path) or "/admin"
        return f"{path} is taken literally, including its {match[0]}; write a plain path such as {plain}"

    if _URL_SEPARATOR.search(path):
        paths = guess_intended_paths(path)
        return f"{path} is taken for one path; write {json.dumps(paths)}, or one on each line of a variable"
    return ""


def describe_page(target: str) -> str:
    """Check a URL path that has no wildcards, and perhaps a query."""
    path = target.partition("?")[0]
    if "*" in path:
        plain = path.partition("*")[0].rstrip("/.(") or "/"
        return f"{path} is taken literally, including its *; write a plain path such as {plain}"
    return describe_prefix(path)


def guess_private_paths(entry: str) -> list[str]:
    """Return the entries of `private` that block what `entry` seems to mean. That is `entry` itself unless it
    has another tool's syntax, and nothing if it seems to mean every path.
    """
    if entry.endswith(EXACT_SUFFIX) and entry.strip("/*") and not _NEVER_LITERAL.search(entry):
        return [entry]

    meant = []
    for path in _split_list(entry):
        path = "/**/.*" if path == "/.*" else _cut_foreign_syntax(_PARAMETER.sub("*", path))
        path = _ANY_TEXT.sub("*", path)
        meant.append(f"{path}*" if _NAME_START.search(path) else path)
    return [path for path in meant if path.strip("/*")]


def is_outside_routes(entry: str, prefixes: Sequence[str]) -> bool:
    """Return whether an entry of `private` matches nothing below a service's path prefixes."""
    entry = entry.lower()
    segments = parse_pattern(entry) if is_pattern(entry) else entry.strip("/").split("/")
    leading = list(takewhile(lambda segment: segment != ANY_DEPTH, segments))

    return bool(prefixes) and not any(
        all(map(fnmatchcase, filter(None, prefix.lower().split("/")), leading)) for prefix in prefixes
    )


def describe_asset_path(path: str, mounts: Sequence[tuple[str, str]]) -> str:
    """Check for a directory in the place of a URL path. `mounts` has each URL prefix with its directory."""
    if any(prefix and f"{path}/".startswith(f"{prefix}/") for prefix, _ in mounts):
        return ""

    # A directory at the root serves every path that has no other prefix.
    for prefix, directory in [mount for mount in mounts if not mount[0]] or mounts:
        _, found, rest = f"{path}/".partition(f"/{posixpath.normpath(directory).strip('/')}/")
        url_path = f"{prefix}/{rest}".rstrip("/")
        if found and url_path:
            return f"{path} is taken for a URL path; if you mean the directory, write {url_path}"
    return ""


def describe_url(url: str) -> str:
    """Check a URL, which may contain a secret."""
    if re.search(r"\s|[;'\"]$|,https?://", url):
        return "is requested as one URL, with its spaces and punctuation; write a single URL and nothing else"
    return ""


def describe_file_path(path: str) -> str:
    """Check the path of a file that need not exist yet, so that no error reveals the mistake."""
    if match := re.search(r"[\\{|]|:/|^[!^'\"]|\$$", path):
        return f"{path} is taken literally, including its {match[0]}; write plain paths such as data/uploads/"

    parts = _FILE_SEPARATOR.split(_SPACE_AFTER_EXTENSION.sub(r"\1,", path))
    if len(parts) > 1:
        paths = [part for part in parts if part]
        return f"{path!r} is taken for one path; for several, write {json.dumps(paths)}"
    return ""
