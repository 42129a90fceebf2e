"""Generates and propagates request IDs (`X-Request-Id`) and trace context (`traceparent`).

`traceparent` has the form `VERSION-TRACE-PARENT-FLAGS` (W3C Trace Context, sections 3.2 and 4). PARENT is the
span that sends the request, and the lowest bit of FLAGS indicates whether the trace is sampled. A valid
`traceparent` of the client is continued. A new trace is started only if the load balancer exports spans,
because an application follows the flag instead of its own sampling, and its spans would lack their parent.
"""

import random
import re
from binascii import hexlify
from collections.abc import Iterator
from typing import Final

from loadbalancer.proxy.message.header_forwarding import ID_HEADERS
from loadbalancer.proxy.message.raw_head import HeaderFilter, get_header_values

_TRACE_FIELDS: Final = rb"-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"

TRACEPARENT: Final = re.compile(
    rb"00%b|(?!00|ff)[0-9a-f]{2}%b(?:-[\x21-\x7e]*)?" % (_TRACE_FIELDS, _TRACE_FIELDS)
)
"""A valid `traceparent`. Later versions may have more fields."""

_REPLACED_ID_LINES: Final = HeaderFilter((b"x-request-id", b"traceparent"))
_ALL_ID_LINES: Final = HeaderFilter(ID_HEADERS)
"""Matches the `X-Request-Id`, `traceparent` and `tracestate` lines. All three are removed from a request that
has no valid `traceparent`.
"""

SAMPLED_FLAG_DIGITS: Final = frozenset(b"13579bdf")
"""The hex digits that a `traceparent` ends in if its "sampled" flag is set."""

KNOWN_FLAGS: Final = 0x03
"""The flags that are propagated to a new span: sampled and random (W3C Trace Context Level 2, "Trace Flags").
The others are reserved and are cleared.
"""

ID_BATCH_SIZE: Final = 256
"""Number of IDs whose random digits are drawn at once."""


class RequestIdGenerator:
    """Assigns each request its `X-Request-Id` and `traceparent`. If both are new, the IDs are equal.

    A client may reuse its own `X-Request-Id`, so such a request also gets a new ID in `X-LB-Request-Id`, by
    which a replica can tell a retry from the client's next request.

    Args:
        rng: The random source for IDs.
        sample: The fraction of new traces to sample, from 0 to 1.
        spans: Whether each request in a sampled trace gets its own span. Otherwise the client's `traceparent`
            is forwarded unchanged, and none is added.
    """

    def __init__(self, rng: random.Random, sample: float = 1.0, *, spans: bool = False) -> None:
        self.generated: Iterator[tuple[str, bytes]] = _generate_ids(rng, sample, spans)
        """Yields a new request ID together with the header lines that end the upstream head. It is used for
        requests that arrive without ID headers.
        """
        self._creates_spans = spans

    def propagate(self, head: bytes, has_traceparent: bool) -> tuple[bytes, str, bytes, bool]:
        """Return four values: the head without its incoming ID headers, the request ID, the ID header lines
        that end the upstream head, and whether the request ID is the client's.
        """
        generated_id, suffix = next(self.generated)
        client_id = _find_client_id(head)
        trace = get_incoming_traceparent(head) if has_traceparent else b""
        head = (_REPLACED_ID_LINES if trace else _ALL_ID_LINES).remove_from(head)
        if trace and self._creates_spans and trace[54] in SAMPLED_FLAG_DIGITS:
            trace = b"00-%b-%b-%02x" % (
                trace[3:35],
                get_outgoing_traceparent(suffix)[36:52],
                int(trace[53:55], 16) & KNOWN_FLAGS,
            )

        trace = trace or get_outgoing_traceparent(suffix)
        end = b"traceparent: %b\r\n\r\n" % trace if trace else b"\r\n"
        if not client_id:
            return head, generated_id, b"x-request-id: %b\r\n%b" % (generated_id.encode(), end), False

        lines = b"x-request-id: %b\r\nx-lb-request-id: %b\r\n%b" % (client_id, generated_id.encode(), end)
        return head, client_id.decode("latin-1"), lines, True


def _find_client_id(head: bytes) -> bytes:
    """Return the first `X-Request-Id` that is not empty, or empty bytes if there is none."""
    for value in get_header_values(head, b"x-request-id"):
        if value:
            return value
    return b""


def get_incoming_traceparent(head: bytes) -> bytes:
    """Return the client's `traceparent`, or empty bytes if it is missing, malformed or repeated."""
    traceparents = get_header_values(head, b"traceparent")
    return traceparents[0] if len(traceparents) == 1 and TRACEPARENT.fullmatch(traceparents[0]) else b""


def get_outgoing_traceparent(head: bytes) -> bytes:
    """Return the `traceparent` from the last line of an upstream head, or empty bytes if it has none."""
    start = head.rfind(b"\n", 0, -4) + 1
    return head[start + 13 : -4] if head[start : start + 13] == b"traceparent: " else b""


def _generate_ids(rng: random.Random, sample: float, starts_traces: bool) -> Iterator[tuple[str, bytes]]:
    """Yield the items of `RequestIdGenerator.generated`.

    The trace ID determines the sampling decision, as in OpenTelemetry's `TraceIdRatioBased`.
    """
    limit = b"%016x" % round(sample * (1 << 64))
    while True:
        traces = hexlify(rng.randbytes(16 * ID_BATCH_SIZE))
        spans = rng.randbytes(8 * ID_BATCH_SIZE) if starts_traces else b""
        for index in range(ID_BATCH_SIZE):
            trace = traces[32 * index : 32 * index + 32]
            if not starts_traces:
                yield trace.decode(), b"x-request-id: %b\r\n\r\n" % trace
                continue

            span = hexlify(spans[8 * index : 8 * index + 8])
            flags = b"01" if sample >= 1 or trace[16:] < limit else b"00"
            lines = b"x-request-id: %b\r\ntraceparent: 00-%b-%b-%b\r\n\r\n" % (trace, trace, span, flags)
            yield trace.decode(), lines
