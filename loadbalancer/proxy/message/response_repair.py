"""Repairs the defects of a replica's response that leave no doubt about its meaning."""

import re
from typing import Final

FRAMING_HEADERS: Final = frozenset({b"content-length", b"transfer-encoding", b"connection", b"upgrade"})
"""The headers that decide where a response ends, and what follows it. Their values are never guessed."""

_REPLACEABLE_CONTROL: Final = re.compile(rb"[\x01-\x08\x0b\x0c\x0e-\x1f\x7f]")
"""A control character other than a tab, which is valid, and NUL, CR and LF, which can split a header."""

_HEADER: Final = re.compile(rb"(?<=\n)([^:\s]++):([^\r]*+(?>\r\n[ \t][^\r]*+)*+)")
"""A header with the lines on which it continues. It captures the name and the value."""

_LINE_FOLD: Final = re.compile(rb"\r\n[ \t]++")


def replace_control_characters(name: bytes, value: bytes) -> bytes:
    """Return the value of a response header or trailer with a space in place of each control character, and
    without the spaces and tabs around it.

    The caller must still validate the result. NUL, CR and LF are left in it, and so is any control character
    in a header that frames the response.
    """
    if name.lower() not in FRAMING_HEADERS:
        value = _REPLACEABLE_CONTROL.sub(b" ", value)
    return value.strip(b" \t")


def repair_header_values(head: bytes) -> bytes:
    """Return an HTTP/1.1 head with each folded header on one line (RFC 9112, section 5.2), and with its
    control characters replaced. The headers that frame the response stay as they are.

    All lines of `head` must end in CRLF.
    """
    return _HEADER.sub(_repair_header, head)


def _repair_header(header: re.Match[bytes]) -> bytes:
    name, value = header.groups()
    if name.lower() in FRAMING_HEADERS:
        return header[0]
    return b"%b: %b" % (name, replace_control_characters(name, _LINE_FOLD.sub(b" ", value)))
