"""The access log: one line per request, as JSON or in the `combined` format of nginx and Apache.

A busy proxy server logs tens of thousands of lines a second. Lines are therefore built with f-strings and in
batches, which halves the cost because code and data stay in the CPU caches. `AccessLogFile` writes them.
Control characters and quotes are escaped, so no value can break a line. The query string is logged, as in
nginx; headers that carry secrets are not.
"""

import re
import time
from collections.abc import Callable
from json.encoder import encode_basestring_ascii
from typing import Final

from loadbalancer.telemetry.access_log_file import AccessLogFile
from loadbalancer.telemetry.request_record import RequestRecord, RequestTimeline

MAX_CACHED_HEADERS = 4096
"""Maximum number of escaped header values to cache. Many requests share the same values."""

BATCH_SIZE: Final = 64
"""Number of queued requests at which their log lines are formatted. Formatting that many takes about 0.1 ms.
"""

MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")

quoted: Final = encode_basestring_ascii  # mypyc would look up the original on each use.

_UNSAFE = re.compile(r'[^\x20-\x7e]|["\\]')


class AccessLog:
    """Formats request records as access log lines.

    Args:
        combined: Whether to use the `combined` format instead of JSON.
        wall_clock: Returns the Unix time in seconds.
    """

    def __init__(self, file: AccessLogFile, *, combined: bool, wall_clock: Callable[[], float]) -> None:
        self.file = file
        self._wall_clock = wall_clock
        self._add_lines = file.add
        self._is_combined = combined
        self._escape_header = self._escape_combined if combined else _escape_json
        self._header_cache: dict[bytes, str] = {}
        """Maps raw header values to their escaped form."""
        self._pending: list[tuple[RequestRecord, float]] = []
        """Requests that have not been formatted yet, with their completion times."""
        self._second = 0
        self._timestamp = ""
        """The formatted timestamp of the current second."""
        self._format_time = _format_clf_time if combined else _format_iso_time

    def write(self, record: RequestRecord) -> None:
        """Queue a completed request for the access log. Lines are formatted when `BATCH_SIZE` requests are
        queued or `format_pending` is called.
        """
        self._pending.append((record, self._wall_clock()))
        if len(self._pending) >= BATCH_SIZE:
            self.format_pending()

    def format_pending(self) -> None:
        """Format all queued requests and pass the lines to the file."""
        pending, self._pending = self._pending, []
        if pending:
            self._add_lines("".join([self._format_line(record, now) for record, now in pending]))

    def _format_line(self, record: RequestRecord, now: float) -> str:
        microseconds = self._update_time(now)
        return self._format_combined(record) if self._is_combined else self._format_json(record, microseconds)

    def _update_time(self, now: float) -> int:
        """Update the cached timestamp text to the Unix time `now`. Return the fractional part of `now` in
        microseconds.
        """
        second = int(now)
        if second != self._second:
            self._second = second
            self._timestamp = self._format_time(second)
        return int((now - second) * 1e6)

    def _format_header(self, value: bytes) -> str:
        """Return the escaped form of a header value, using the cache."""
        formatted = self._header_cache.get(value)
        if formatted is None:
            if len(self._header_cache) >= MAX_CACHED_HEADERS:
                self._header_cache.clear()
            formatted = self._header_cache[value] = self._escape_header(value)
        return formatted

    def _format_json(self, record: RequestRecord, microseconds: int) -> str:
        seconds = _format_seconds(record.seconds)
        trace_id = f'"{record.traceparent[3:35].decode()}"' if record.traceparent else "null"
        timeline = record.timeline if record.replica else record.timeline or RequestTimeline(float)
        return (
            f'{{"timestamp": "{self._timestamp}.{_format_fraction(microseconds)}Z", "event": "request", '
            f'"level": "info", "method": "{record.method}", '
            f'"target": {quoted(record.target)}, '
            f'"protocol": "HTTP/{record.version}", "host": {self._format_header(record.host)}, '
            f'"status": {record.status}, "complete": {"true" if record.is_complete else "false"}, '
            f'"received": {record.bytes_received}, "sent": {record.bytes_sent}, "seconds": {seconds}, '
            f"{_SINGLE_ATTEMPT_FIELDS + seconds if timeline is None else _format_phases(timeline)}, "
            f'"replica": {quoted(record.replica) if record.replica else "null"}, '
            f"{_format_service_field(record.service)}"
            f'"client": "{record.client}", "user_agent": {self._format_header(record.user_agent)}, '
            f'"referer": {self._format_header(record.referer)}, '
            f'"request_id": {quoted(record.request_id)}, '
            f'"trace_id": {trace_id}}}\n'
        )

    def _format_combined(self, record: RequestRecord) -> str:
        return (
            f"{record.client or '-'} - - [{self._timestamp}] "
            f'"{record.method} {_escape_text(record.target)} HTTP/{record.version}" '
            f'{record.status} {record.bytes_sent} "{self._format_header(record.referer)}" '
            f'"{self._format_header(record.user_agent)}"\n'
        )

    @staticmethod
    def _escape_combined(value: bytes) -> str:
        return _escape_text(value.decode("latin-1")) or "-"


def _format_fraction(microseconds: int) -> str:
    """Return the six digits that follow the decimal point."""
    return str(1_000_000 + microseconds)[1:]


def _format_seconds(seconds: float) -> str:
    """Format a duration with six decimals. Compiled, this is several times as fast as the format `.6f`."""
    if 0.0 <= seconds < 0.99:
        return "0." + _format_fraction(int(seconds * 1e6 + 0.5))
    return f"{seconds:.6f}"


def _format_service_field(name: str) -> str:
    return f'"service": "{name}", ' if name else ""


_SINGLE_ATTEMPT_FIELDS: Final = '"attempts": 1, "queue_seconds": 0, "connect_seconds": 0, "head_seconds": '


def _format_phases(timeline: RequestTimeline) -> str:
    """Format the JSON fields `attempts`, `queue_seconds`, `connect_seconds` and `head_seconds`. The last two
    describe only the last attempt. A hedged request also gets `hedge`.
    """
    queued = sum(end - start for start, end in timeline.waits)
    if not timeline.attempts:
        return f'"attempts": 0, "queue_seconds": {queued:.6f}, "connect_seconds": null, "head_seconds": null'
    last = timeline.attempts[-1]
    connecting = last.connecting[1] - last.connecting[0] if last.connecting else 0.0
    head = "null" if last.responded_at is None else f"{last.responded_at - last.started_at:.6f}"
    hedge = f'"hedge": {quoted(timeline.hedge_replica)}, ' if timeline.hedge_replica else ""
    return (
        f'"attempts": {len(timeline.attempts)}, {hedge}"queue_seconds": {queued:.6f}, '
        f'"connect_seconds": {connecting:.6f}, "head_seconds": {head}'
    )


def _escape_json(value: bytes) -> str:
    return quoted(value.decode("utf-8", "backslashreplace")) if value else "null"


def _escape_text(text: str) -> str:
    """Escape text for the `combined` format. Most text is safe, which is cheaper to check without a regex."""
    is_safe = text.isascii() and text.isprintable() and '"' not in text and "\\" not in text
    return text if is_safe else _UNSAFE.sub(_escape_hex, text)


def _escape_hex(character: re.Match[str]) -> str:
    """Return the matched character as a hexadecimal escape sequence, as nginx does in its access log."""
    return f"\\x{ord(character[0]):02X}"


def _format_iso_time(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))


def _format_clf_time(second: int) -> str:
    """Format a Unix time for the Common Log Format, with English month names in every locale."""
    now = time.gmtime(second)
    return time.strftime(f"%d/{MONTHS[now.tm_mon - 1]}/%Y:%H:%M:%S +0000", now)
