"""What an upgrade has to know about the release that it replaces. No I/O."""

import re

OLDEST_HOT_RESTART = "1.14.0"
"""The first release whose process speaks today's protocol while it drains."""

_FIRST_WITH_FORMAT = "2.0.0"
"""The first release that saves `formats.FORMAT`."""


def parse_release(version: str) -> list[int]:
    """Return the numbers of a version such as `1.2.0` or `1.2.0.post15+g1a2b3c4`."""
    return [*map(int, re.findall(r"\d+", version.partition("+")[0]))]


def allows_hot_restart(version: str) -> bool:
    """Return whether this release can replace a process of `version` by a hot restart."""
    return parse_release(version) >= parse_release(OLDEST_HOT_RESTART)


def saves_earlier_format(version: str) -> bool:
    """Return whether `version` is unable to read the state that this release saves."""
    return parse_release(version) < parse_release(_FIRST_WITH_FORMAT)
