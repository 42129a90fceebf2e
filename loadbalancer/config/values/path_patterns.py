"""The syntax of the patterns in `private`. No I/O."""

ANY_DEPTH = "**"
"""The segment that stands for any number of segments, including none."""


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
