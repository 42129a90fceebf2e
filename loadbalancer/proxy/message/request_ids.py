"""Generates and propagates request IDs (`X-Request-Id`) and trace context (`traceparent`).

`traceparent` has the form `VERSION-TRACE-PARENT-FLAGS` (W3C Trace Context, sections 3.2 and 4). PARENT is the
span that sends the request, and the lowest bit of FLAGS indicates whether the trace is sampled. Every
upstream request has a `traceparent`. It continues the client's trace if that is valid, and otherwise starts a
new one.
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

_TRACEPARENT_BYTES: Final = 55
"""The length of a `traceparent` without such fields."""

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

_HEAD_SUFFIX: Final = b"x-request-id: %b\r\ntraceparent: %b\r\n\r\n"
"""Template for the last lines of every upstream head."""


class RequestIdGenerator:
    """Assigns each request its `X-Request-Id` and `traceparent`. If the client sent neither, the request ID
    equals the new trace ID.

    Args:
        rng: The random source for IDs.
        sample: The fraction of new traces to sample, from 0 to 1.
        spans: Whether each request in a sampled trace gets its own span. Otherwise the client's `traceparent`
            is forwarded unchanged.
    """

    def __init__(self, rng: random.Random, sample: float = 1.0, *, spans: bool = False) -> None:
        self.generated: Iterator[tuple[str, bytes]] = _generate_ids(rng, sample)
        """Yields a new request ID together with the header lines that end the upstream head. It is used for
        requests that arrive without ID headers.
        """
        self._creates_spans = spans

    def propagate(self, head: bytes) -> tuple[bytes, str, bytes]:
        """Return three values: the head without its incoming ID headers, the request ID, and the ID header
        lines that end the upstream head.
        """
        generated_id, suffix = next(self.generated)
        request_id = next(filter(None, get_header_values(head, b"x-request-id")), generated_id.encode())
        trace = get_incoming_traceparent(head)
        head = (_REPLACED_ID_LINES if trace else _ALL_ID_LINES).remove_from(head)
        if trace and self._creates_spans and trace[54] in SAMPLED_FLAG_DIGITS:
            trace = b"00-%b-%b-%02x" % (
                trace[3:35],
                get_outgoing_traceparent(suffix)[36:52],
                int(trace[53:55], 16) & KNOWN_FLAGS,
            )
        return (
            head,
            request_id.decode("latin-1"),
            _HEAD_SUFFIX % (request_id, trace or get_outgoing_traceparent(suffix)),
        )


def get_incoming_traceparent(head: bytes) -> bytes:
    """Return the client's `traceparent`, or empty bytes if it is missing, malformed or repeated."""
    traceparents = get_header_values(head, b"traceparent")
    return traceparents[0] if len(traceparents) == 1 and TRACEPARENT.fullmatch(traceparents[0]) else b""


def get_outgoing_traceparent(head: bytes) -> bytes:
    """Return the `traceparent` from the last line of an upstream head."""
    start = len(head) - _TRACEPARENT_BYTES - 4
    if start < 1 or head[start - 1] != ord(" "):
        start = head.rfind(b" ") + 1
    return head[start:-4]


def _generate_ids(rng: random.Random, sample: float) -> Iterator[tuple[str, bytes]]:
    """Yield the items of `RequestIdGenerator.generated`.

    The trace ID determines the sampling decision, as in OpenTelemetry's `TraceIdRatioBased`.
    """
    limit = b"%016x" % round(sample * (1 << 64))
    while True:
        traces = hexlify(rng.randbytes(16 * ID_BATCH_SIZE))
        spans = hexlify(rng.randbytes(8 * ID_BATCH_SIZE))
        for index in range(ID_BATCH_SIZE):
            trace = traces[32 * index : 32 * index + 32]
            span = spans[16 * index : 16 * index + 16]
            flags = b"01" if sample >= 1 or trace[16:] < limit else b"00"
            lines = b"x-request-id: %b\r\ntraceparent: 00-%b-%b-%b\r\n\r\n" % (trace, trace, span, flags)
            yield trace.decode(), lines
