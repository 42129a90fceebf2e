"""The syntax of the patterns in `private`. No I/O."""

import re

ANY_DEPTH = "**"
"""The segment that stands for any number of segments, including none."""

EXACT_SUFFIX = f"/{ANY_DEPTH}"
"""An entry with this ending is meant as it is written. It does not block its path with an extension."""


def list_private_entries(entry: str) -> list[str]:
    """Return an entry, and the pattern for its path with any extension if it blocks that too.

    Rails takes an extension for the name of a format, so `/admin.json` runs the action of `/admin`.
    """
    path = re.sub(r"(/\**)+$", "", entry)
    has_extensions = path and not path.endswith("*") and not entry.endswith(EXACT_SUFFIX)
    return [entry, f"{path}.*"] if has_extensions else [entry]


def to_exact_entry(entry: str) -> str:
    return entry.rstrip("/") + EXACT_SUFFIX


def is_pattern(entry: str) -> bool:
    """Return whether an entry has wildcards. One of only stars is literal, or it would hide a whole site."""
    return "*" in entry and bool(entry.strip("/*"))


def parse_pattern(entry: str) -> list[str]:
    """Return the segments of a pattern, in which `*` stands for any characters."""
    segments = entry.strip("/").split("/")

    # An entry covers everything below its match anyway, so `/admin/*` is `/admin`.
    while not segments[-1].strip("*"):
        segments.pop()

    # A suffix such as `*.sql` names a kind of file, wherever that is.
    if segments[-1].startswith("*"):
        segments.insert(-1, ANY_DEPTH)
    return segments
