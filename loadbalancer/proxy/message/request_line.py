"""The rules for the method and the target of a request, which are the same in every HTTP version."""

from typing import Final
from urllib.parse import quote_from_bytes

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import UnsupportedFeatureError
from loadbalancer.proxy.message.header_forwarding import TOKEN

MAX_METHOD_BYTES: Final = 64

_NEVER_FORWARDED: Final = (b"CONNECT", b"PRI")
"""CONNECT asks for a tunnel, and PRI begins the preface of HTTP/2. After either, a replica might stop reading
HTTP/1.1 from a connection that other clients share.
"""

_ASCII: Final = bytes(range(0x80))


def may_forward_method(method: bytes) -> bool:
    """Return whether a method may be forwarded. Any upper-case token may, even if no standard defines it.

    Some servers ignore the case of a method. They would run `head` as HEAD, and omit a body for which the
    load balancer then waits.
    """
    is_upper_case_token = TOKEN.fullmatch(method) is not None and method.isupper()
    return is_upper_case_token and len(method) <= MAX_METHOD_BYTES and method not in _NEVER_FORWARDED


def check_method(method: bytes) -> None:
    """Raise `UnsupportedFeatureError` unless the method may be forwarded."""
    if not may_forward_method(method):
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
    return target if target.isascii() else quote_from_bytes(target, safe=_ASCII).encode()
