"""Exports request spans to a trace collector (`--otlp`), using OTLP over HTTP with Protobuf.

Requests never wait for the export. Their records are queued; when the queue is full, new records are dropped
and their number is logged. Spans are built a few at a time, so that requests are not delayed. Response
handling and retries follow the OTLP Specification 1.9, sections "OTLP/HTTP Response" and "OTLP/HTTP
Throttling".
"""

import asyncio
import os
import random
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from urllib.parse import unquote

import aiohttp
import structlog
from google.protobuf.message import DecodeError
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)
from opentelemetry.proto.trace.v1.trace_pb2 import ResourceSpans, ScopeSpans
from yarl import URL

from loadbalancer import __version__
from loadbalancer.api.defaults import OTLP_HEADERS_VARIABLE
from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry.request_record import RequestRecord
from loadbalancer.telemetry.spans import SpanBuilder, encode_attributes, encode_field
from loadbalancer.util.backoff import backoff_delays

MAX_QUEUED_REQUESTS = 2048
"""How many requests may wait for export. The spans of further ones are dropped."""

MAX_BATCH_REQUESTS = 512

EXPORT_INTERVAL_SECONDS = 1.0
"""Maximum time that queued requests wait for export when there are fewer than `MAX_BATCH_REQUESTS`."""

REQUESTS_PER_STEP = 48
"""Number of requests to convert to spans before yielding to the event loop. Converting that many takes about
half a millisecond.
"""

MAX_ATTEMPTS = 5
"""Maximum number of attempts to export a batch of spans. The batch is dropped if all of them fail."""

INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS = 1.0, 30.0
"""Bounds of the exponential backoff between attempts."""

REPORT_INTERVAL_SECONDS = 10.0
"""Minimum interval between reports of dropped traces."""

RETRYABLE_STATUSES = frozenset({429, 502, 503, 504})

REQUEST_TIMEOUT_SECONDS = 10.0
"""Timeout for one export attempt."""

TRACES_PATH = "/v1/traces"
"""The traces path, relative to the base URL (OTLP Specification 1.9, "OTLP/HTTP Request")."""

SAMPLED_FLAG_DIGITS = frozenset(b"13579bdf")
"""The hexadecimal digits whose lowest bit is set. A `traceparent` header that ends in one of them marks the
trace as sampled.
"""

log = structlog.get_logger(__name__)


def build_traces_url(endpoint: str) -> URL:
    """Return the URL to which traces are exported.

    Args:
        endpoint: The collector's base URL, as in OTEL_EXPORTER_OTLP_ENDPOINT, or the full traces URL.
    """
    url = URL(endpoint)
    path = url.path.rstrip("/")
    return url.with_path(path if path.endswith(TRACES_PATH) else path + TRACES_PATH, keep_query=True)


class SpanExporter:
    """Queues request records and exports their spans in batches.

    Args:
        endpoint: The collector's URL (see `build_traces_url`).
        wall_clock: Returns the Unix time in seconds.
        clock: The clock that the records use.
        rng: Generates span IDs.
        initial_backoff: Seconds before the first retry.
        proxy: The URL of a forward proxy.
    """

    def __init__(
        self,
        endpoint: str,
        wall_clock: Callable[[], float],
        clock: Callable[[], float],
        rng: random.Random,
        initial_backoff: float = INITIAL_BACKOFF_SECONDS,
        proxy: str | None = None,
    ) -> None:
        self._url = build_traces_url(endpoint)
        self._proxy = proxy
        self._wall_clock = wall_clock
        self._clock = clock
        self._rng = rng
        self._initial_backoff = initial_backoff
        self._queue: deque[RequestRecord] = deque()
        self._flush_requested = asyncio.Event()
        """An event that makes `run` export the queued records without waiting for the export interval."""
        self._drained = asyncio.Event()
        """Set when all queued records have been exported or dropped."""
        self._dropped = 0
        self._reported_at = -REPORT_INTERVAL_SECONDS

    def add(self, record: RequestRecord) -> None:
        """Queue a request for export if its trace is marked as sampled. Drop the request if the queue is
        full.
        """
        if record.traceparent[-1] not in SAMPLED_FLAG_DIGITS:
            return
        if len(self._queue) >= MAX_QUEUED_REQUESTS:
            self._dropped += 1
            return
        self._queue.append(record)
        if len(self._queue) == MAX_BATCH_REQUESTS:
            self._flush_requested.set()

    async def run(self) -> None:
        """Export spans until cancelled. It is safe to call this again after a failure."""
        headers = {
            "User-Agent": f"loadbalancer/{__version__}",
            **_parse_headers(os.environ.get(OTLP_HEADERS_VARIABLE, "")),
            "Content-Type": "application/x-protobuf",
        }

        async with aiohttp.ClientSession(
            timeout=aiohttp.ClientTimeout(total=None),  # `_post` applies the timeout.
            cookie_jar=aiohttp.DummyCookieJar(),
            headers=headers,
        ) as session:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(EXPORT_INTERVAL_SECONDS):
                        await self._flush_requested.wait()
                self._flush_requested.clear()

                while self._queue:
                    self._drained.clear()
                    requests = min(MAX_BATCH_REQUESTS, len(self._queue))
                    await self._send(session, await self._encode_batch(requests), requests)

                self._drained.set()
                self._report_dropped("the export queue is full")

    async def flush(self, timeout: float) -> None:
        """Export the queued records, waiting at most `timeout` seconds."""
        self._drained.clear()
        self._flush_requested.set()
        try:
            async with asyncio.timeout(timeout):
                await self._drained.wait()
        except TimeoutError:
            log.warning(
                "failed to export traces",
                code=LogCode.TRACE_EXPORT_FAILED,
                host=self._url.host,
                reason="the flush timed out",
            )

    async def _encode_batch(self, requests: int) -> bytes:
        """Remove this many of the oldest records from the queue, and return an encoded OTLP export request
        with their spans.
        """
        resource = ResourceSpans()
        resource.resource.attributes.extend(
            encode_attributes(
                {
                    "service.name": "loadbalancer",
                    "service.version": __version__,
                    "service.instance.id": f"{socket.gethostname()}:{os.getpid()}",
                    "host.name": socket.gethostname(),
                    "process.pid": os.getpid(),
                }
            )
        )

        scope = ScopeSpans()
        scope.scope.name = "loadbalancer"
        scope.scope.version = __version__
        parts = [scope.SerializeToString()]

        builder = SpanBuilder(self._wall_clock() - self._clock(), lambda: self._rng.randbytes(8))
        for number in range(requests):
            if number % REQUESTS_PER_STEP == REQUESTS_PER_STEP - 1:
                await asyncio.sleep(0)
            parts.append(builder.encode_spans(self._queue.popleft()))

        spans = encode_field(ResourceSpans.SCOPE_SPANS_FIELD_NUMBER, b"".join(parts))
        return encode_field(
            ExportTraceServiceRequest.RESOURCE_SPANS_FIELD_NUMBER, resource.SerializeToString() + spans
        )

    async def _send(self, session: aiohttp.ClientSession, data: bytes, requests: int) -> None:
        delays = backoff_delays(self._initial_backoff, MAX_BACKOFF_SECONDS)
        for attempt in range(1, MAX_ATTEMPTS + 1):
            reason, retry_after = await self._post(session, data)
            if not reason:
                return
            if retry_after is None or attempt == MAX_ATTEMPTS:
                self._dropped += requests
                self._report_dropped(reason)
                return
            await asyncio.sleep(min(max(retry_after, next(delays)), MAX_BACKOFF_SECONDS))

    async def _post(self, session: aiohttp.ClientSession, data: bytes) -> tuple[str, float | None]:
        """Post a serialized batch of spans to the collector once.

        Returns:
            A tuple of (failure reason, retry delay). The reason is empty on success. The delay is the
            collector's `Retry-After` in seconds, 0 if it sent none, or None if the export must not be
            retried.
        """
        try:
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_SECONDS),
                session.post(self._url, data=data, proxy=self._proxy, allow_redirects=False) as response,
            ):
                if 200 <= response.status < 300:
                    result = ExportTraceServiceResponse()
                    with suppress(DecodeError):  # Some collectors respond with JSON or an empty body.
                        result.ParseFromString(await response.read())
                    if rejected := result.partial_success.rejected_spans:
                        log.warning(
                            "the collector rejected spans",
                            code=LogCode.SPANS_REJECTED,
                            host=self._url.host,
                            spans=rejected,
                        )
                    return "", None

                header = response.headers.get("Retry-After", "")
                retry_after = float(header) if header.isdecimal() else 0.0
                return (
                    f"the collector responded with status {response.status}",
                    retry_after if response.status in RETRYABLE_STATUSES else None,
                )
        except TimeoutError:
            return "the request timed out", 0.0
        except (aiohttp.ClientError, OSError, ValueError) as error:
            return f"cannot reach the collector ({type(error).__name__})", 0.0

    def _report_dropped(self, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        if self._dropped and now - self._reported_at >= REPORT_INTERVAL_SECONDS:
            dropped, self._dropped = self._dropped, 0
            self._reported_at = now
            log.warning(
                "traces dropped",
                code=LogCode.SPANS_DROPPED,
                host=self._url.host,
                requests=dropped,
                reason=reason,
            )


def _parse_headers(text: str) -> dict[str, str]:
    """Parse `name=value,name=value` into a mapping of HTTP headers. The values are percent-encoded, as in the
    W3C Baggage format.
    """
    pairs = (item.partition("=") for item in text.split(",") if "=" in item)
    return {name.strip(): unquote(value.strip()) for name, _, value in pairs}
