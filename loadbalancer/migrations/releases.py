"""What an upgrade has to know about the release that it replaces. No I/O."""

import re

OLDEST_UPGRADABLE = "1.14.0"
"""The first release whose protocols a hot restart, `backup` and a Compose project's `up` still speak."""

_FIRST_WITH_FORMAT = "2.0.0"
"""The first release that saves `formats.FORMAT`."""


def parse_release(version: str) -> list[int]:
    """Return the numbers of a version such as `1.2.0` or `1.2.0.post15+g1a2b3c4`."""
    return [*map(int, re.findall(r"\d+", version.partition("+")[0]))]


def is_upgradable(version: str) -> bool:
    """Return whether this release can work with a running server of `version` in order to replace it."""
    return parse_release(version) >= parse_release(OLDEST_UPGRADABLE)


def saves_earlier_format(version: str) -> bool:
    """Return whether `version` is unable to read the state that this release saves."""
    return parse_release(version) < parse_release(_FIRST_WITH_FORMAT)
