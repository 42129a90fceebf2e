"""Says in plain words what is wrong with the head of an HTTP/1.1 response.

Each description completes the sentence "The replica responded". It reaches the log and the client, so it may
name a header, but never quotes a value.
"""

import re
from typing import Final

from loadbalancer.proxy.message.header_forwarding import TOKEN
from loadbalancer.proxy.message.raw_head import get_header_values, split_tokens
from loadbalancer.proxy.message.response_repair import FRAMING_HEADERS

NOT_HTTP: Final = "with something that is not HTTP"
UNKNOWN_TRANSFER_ENCODING: Final = "with a Transfer-Encoding other than a single chunked"

_MAX_NAME_BYTES: Final = 64

_match_status_line: Final = re.compile(rb"HTTP/\d\.\d \d{3}(?: [^\r]*+)?").fullmatch
_find_splitting_character: Final = re.compile(rb"[\0\r]").search
_find_control_character: Final = re.compile(rb"[^\t\x20-\x7e\x80-\xff]").search
_HEADER_NAME: Final = re.compile(rb"\n(%b):" % TOKEN.pattern)


def describe_defect(head: bytes) -> str:
    """Describe a complete head that is still invalid after its repair."""
    if defect := find_syntax_defect(head):
        return defect
    if not head.startswith((b"HTTP/1.1", b"HTTP/1.0")):
        return "with an HTTP version other than 1.1 or 1.0"

    lengths = split_tokens(get_header_values(head, b"content-length"))
    if split_tokens(get_header_values(head, b"transfer-encoding")) not in ([], [b"chunked"]):
        return UNKNOWN_TRANSFER_ENCODING
    if len(set(lengths)) > 1:
        return "with several different values of Content-Length"
    if lengths and not (lengths[0].isdigit() and len(lengths[0]) < 20):
        return "with a Content-Length that is not a valid number of bytes"
    return "with a malformed header"


def find_framing_header_defect(head: bytes) -> str:
    """Describe a header that frames the response, and is folded or has a control character. Return "" if
    there is none.
    """
    for name in sorted(FRAMING_HEADERS):
        if re.search(rb"(?i)\n%b:.*\n[ \t]" % name, head):
            return f"with the header {name.decode().title()} on more than one line"
        if any(_find_control_character(value) for value in get_header_values(head, name)):
            return f"with a control character in the header {name.decode().title()}"
    return ""


def find_syntax_defect(head: bytes, checked_bytes: int = 0) -> str:
    """Describe the first line of a head that no repair can make valid. Return "" if there is none.

    The head may be incomplete, and its last line is then left for a later call. The lines that end within the
    first `checked_bytes` are skipped, so that a head which arrives in many packets takes linear time.
    """
    if not b"HTTP/".startswith(head[:5]):
        return NOT_HTTP

    start = head.rfind(b"\n", 0, checked_bytes) + 1
    while (end := head.find(b"\n", start)) >= 0:
        line = head[start:end].removesuffix(b"\r")
        if start == 0 and not _match_status_line(line):
            return "with a status line that is not a version, one space and three digits"
        if start > 0 and line and (defect := _describe_header_line(head, start, line)):
            return defect
        start = end + 1
    return ""


def _describe_header_line(head: bytes, start: int, line: bytes) -> str:
    """Describe the defect of the line that begins at `start`. Return "" if it has none."""
    if line.startswith((b" ", b"\t")):
        if head.find(b"\n") + 1 == start:
            return "with a space or a tab before its first header"
    elif b":" not in line:
        # The line may be the rest of a value that has a line break, so no part of it is shown.
        return f"with a line that has no colon, after {_name_last_header(head[:start])}"
    elif not TOKEN.fullmatch(line.partition(b":")[0]):
        # If the colon after the name was forgotten, the first colon is a part of the value.
        valid_part = TOKEN.match(line)
        if valid_part is None:
            return f"with an invalid header name, after {_name_last_header(head[:start])}"
        return f"with a space or another invalid character in a header name, after {_show(valid_part[0])!r}"

    if _find_splitting_character(line):
        return f"with a NUL or a carriage return in {_name_last_header(head[:start] + line)}"
    return ""


def _name_last_header(head: bytes) -> str:
    names = _HEADER_NAME.findall(head)
    return f"the header {_show(names[-1])}" if names else "the status line"


def _show(name: bytes) -> str:
    return name[:_MAX_NAME_BYTES].decode()
