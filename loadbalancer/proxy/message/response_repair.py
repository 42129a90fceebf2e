"""Repairs the defects of a replica's response that leave no doubt about its meaning."""

import re
from typing import Final

_FRAMING_HEADERS: Final = frozenset({b"content-length", b"transfer-encoding", b"connection", b"upgrade"})
"""The headers that decide where a response ends, and what follows it. Their values are never guessed."""

_REPLACEABLE_CONTROL: Final = re.compile(rb"[\x01-\x08\x0b\x0c\x0e-\x1f\x7f]")
"""A control character other than a tab, which is valid, and NUL, CR and LF, which can split a header."""


def replace_control_characters(name: bytes, value: bytes) -> bytes:
    """Return the value of a response header or trailer with a space in place of each control character, and
    without the spaces and tabs around it.

    The caller must still validate the result. NUL, CR and LF are left in it, and so is any control character
    in a header that frames the response.
    """
    if name.lower() not in _FRAMING_HEADERS:
        value = _REPLACEABLE_CONTROL.sub(b" ", value)
    return value.strip(b" \t")
