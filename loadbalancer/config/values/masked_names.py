"""Masks the names of variables that may be a piece of a secret. No I/O.

Messages show the name of a variable, and never its value. Two slips put a secret into a name:

- `openssl` and `base64` wrap their output. Without quotes, the padded last line reads as `NAME=`.
- In `NAME:VALUE`, everything up to an equals sign in the value counts as the name.

The masks follow from the variables alone, so they also apply to the versions that are already stored.
"""

import re
from collections.abc import Mapping

MASK = "***"

_FULL_BASE64_LINE = re.compile(
    r"(?![0-9a-fA-F]{60})(?:[A-Za-z0-9+/]{76}|[A-Za-z0-9+/]{64}|[A-Za-z0-9+/]{60})"
)
"""Matches a line at which `base64`, `openssl` or Ruby wraps. A hexadecimal key is never wrapped."""

_BASE64_LINE = re.compile(
    r"(?:[A-Za-z0-9+/]{4}){0,18}"
    r"(?:[A-Za-z0-9+/]{4}|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=|[A-Za-z0-9+/][AQgw]==)"
)
"""Matches any line of wrapped Base64. An encoder sets the unused bits before the padding to zero, which
leaves few characters for that place (RFC 4648, section 3.5).
"""

_COLON_ENTRY = re.compile(
    r"""[^=:\s]*:(?:
        [^=\s]*(?:==)?
        | (?:base64:)?[A-Za-z0-9]{27,}=  # Laravel's keys have this prefix.
        | [A-Za-z0-9_-]{43}=             # URL-safe Base64 of 32 bytes, such as a Fernet key.
        | [^=\s/@+]*[/@+].*
    )""",
    re.VERBOSE,
)
"""Matches `NAME:VALUE` if the value has no equals sign, or only that of padded Base64 or of a URL."""


def is_full_base64_line(text: str) -> bool:
    """Return whether the text is a line of Base64 that a further line could continue."""
    return _FULL_BASE64_LINE.fullmatch(text) is not None


def is_base64_line(text: str) -> bool:
    """Return whether the text could be a line of wrapped Base64, including the last one."""
    return _BASE64_LINE.fullmatch(text) is not None


def is_colon_entry(assignment: str) -> bool:
    """Return whether an entry seems to be `NAME:VALUE`, and not a .NET name such as `Jwt:Key=VALUE`."""
    return _COLON_ENTRY.fullmatch(assignment) is not None


def find_masks(variables: Mapping[str, str]) -> dict[str, str]:
    """Return what to show in the place of each name that may be a piece of a secret."""
    # A later deployment appends its new variables, so the last line need not follow the first one. It may
    # also give the first one its whole value, and keep the last line.
    has_first_line = any(is_full_base64_line(value.partition("\n")[0]) for value in variables.values())

    masks = {}
    for name, value in variables.items():
        assignment = f"{name}={value}"
        if is_colon_entry(assignment):
            masks[name] = f"{name.partition(':')[0]}:{MASK}"
        elif has_first_line and is_base64_line(assignment):
            masks[name] = MASK
    return masks
