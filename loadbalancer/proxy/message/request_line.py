"""The rules for the method and the target of a request, which are the same in every HTTP version."""

import re
from typing import Final

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import UnsupportedFeatureError
from loadbalancer.proxy.message.header_forwarding import TOKEN

MAX_METHOD_BYTES: Final = 64

_NEVER_FORWARDED: Final = (b"CONNECT", b"PRI")
"""CONNECT asks for a tunnel, and PRI begins the preface of HTTP/2. After either, a replica might stop reading
HTTP/1.1 from a connection that other clients share.
"""

_NON_ASCII: Final = re.compile(rb"[\x80-\xff]")


def check_method(method: bytes) -> None:
    """Check that a method may be forwarded. Any upper-case token may, even if no standard defines it.

    Some servers ignore the case of a method. They would run `head` as HEAD, and omit a body for which the
    load balancer then waits.

    Raises:
        UnsupportedFeatureError: The method is not an upper-case token, is too long, or is CONNECT or PRI.
    """
    is_upper_case_token = TOKEN.fullmatch(method) and method.isupper()
    if not is_upper_case_token or len(method) > MAX_METHOD_BYTES or method in _NEVER_FORWARDED:
        shown = method[:40].decode("latin-1")
        raise UnsupportedFeatureError(
            f"the method {shown} is not supported", code=ErrorCode.UNSUPPORTED_METHOD
        )


def encode_target(target: bytes) -> bytes:
    """Percent-encode the bytes of a request target that are not ASCII, as a browser does. Spaces and control
    characters stay as they are, so that the caller's validation rejects them.

    Call this before any check of the path. A raw byte must never reach a replica, because some servers trim
    0xA0 as whitespace, and would thus see another path than the access controls did.
    """
    return _NON_ASCII.sub(lambda match: b"%%%02X" % match[0][0], target)
