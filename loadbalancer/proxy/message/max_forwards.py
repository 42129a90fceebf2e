"""Handles `Max-Forwards`, the hop limit for OPTIONS and TRACE (RFC 9110, section 7.6.2)."""

import json

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.local_response import LocalResponse, failure_response
from loadbalancer.proxy.message.raw_head import get_header, remove_headers

MAX_FORWARDS = b"max-forwards"

_LIMITED_METHODS = (b"OPTIONS", b"TRACE")
"""The methods to which `Max-Forwards` applies."""


def apply_max_forwards(method: bytes, head: bytes) -> tuple[bytes, LocalResponse | None]:
    """Decrement the `Max-Forwards` header of an OPTIONS or TRACE request.

    Returns:
        The head to forward, and a response. The response is None unless `Max-Forwards` is 0, in which case
        the load balancer must send that response instead of forwarding the request.
    """
    remaining = get_header(head, MAX_FORWARDS)
    if method not in _LIMITED_METHODS or not remaining.isdigit():
        return head, None
    if int(remaining[:9]):
        return remove_headers(head, (MAX_FORWARDS,)) + b"Max-Forwards: %d\r\n" % (
            int(remaining[:9]) - 1
        ), None
    if method == b"TRACE":
        return head, failure_response(
            501, "the load balancer does not respond to TRACE itself", code=ErrorCode.UNSUPPORTED_METHOD
        )
    payload = {"message": "the load balancer responded because Max-Forwards is 0", "status": "successful"}
    return head, LocalResponse(200, json.dumps(payload).encode(), (("Content-Type", "application/json"),))
