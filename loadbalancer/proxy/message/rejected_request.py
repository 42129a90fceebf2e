"""Best-effort details of a request that was rejected during parsing, for example for its size.

The head may be incomplete or malformed, so these details serve only the error response and the log.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple, Self

from loadbalancer.proxy.message.raw_head import Header, get_header, get_header_values
from loadbalancer.proxy.message.request import ABSOLUTE_FORM

_END_OF_HEAD = re.compile(rb"\n\r?\n")


class RejectedRequest(NamedTuple):
    """What is known about a request that was rejected during parsing: its method, its target, and its `Host`
    and `Accept` headers. Unknown values are empty.
    """

    method: bytes = b""
    target: bytes = b""
    host: bytes = b""
    accept: bytes = b""

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Extract the method, target, `Host` and `Accept` from the possibly incomplete or malformed start of
        an HTTP/1.1 request.
        """
        head = _END_OF_HEAD.split(data.lstrip(), maxsplit=1)[0]
        method, _, rest = head.partition(b"\n")[0].partition(b" ")
        target, host = rest.partition(b" ")[0], get_header(head, b"host")
        if url := ABSOLUTE_FORM.fullmatch(target):
            host, target = url[1], url[2] or b"/"
        return cls(method, target, host, b",".join(get_header_values(head, b"accept")))

    @classmethod
    def from_fields(cls, fields: Sequence[Header]) -> Self:
        """Extract the method, target, host and `Accept` from the header fields of an HTTP/2 or HTTP/3
        request.
        """
        first_values = dict(reversed(fields))
        host = first_values.get(b":authority") or first_values.get(b"host", b"")
        accept = b",".join(content for name, content in fields if name == b"accept")
        return cls(first_values.get(b":method", b""), first_values.get(b":path", b""), host, accept)

    @property
    def is_head(self) -> bool:
        """Whether the method is HEAD, so that the response has no body."""
        return self.method == b"HEAD"


UNKNOWN_REQUEST = RejectedRequest()
