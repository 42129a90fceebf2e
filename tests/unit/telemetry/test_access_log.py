"""Access log formats, and escaping of their values."""

import json
import re
from dataclasses import replace
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.telemetry.access_log import MAX_CACHED_HEADERS, AccessLog, _escape_text, _format_seconds
from loadbalancer.telemetry.access_log_file import AccessLogFile
from loadbalancer.telemetry.request_record import RequestRecord, RequestTimeline, UpstreamAttempt
from tests.support.request_records import RECORD

NOW = 1_769_860_800.25
COMBINED = re.compile(
    r'(\S+) - - \[(31/Jan/2026:12:00:00 \+0000)\] "([^"\\]|\\x[0-9A-F]{2})*" (\d+) (\d+) '
    r'"([^"\\]|\\x[0-9A-F]{2})*" "([^"\\]|\\x[0-9A-F]{2})*"\n'
)


class InMemoryLogFile(AccessLogFile):
    """An access log that stores its lines in memory."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def add(self, lines: str) -> None:
        self.lines += lines.splitlines(keepends=True)


def format_last_line(*records: RequestRecord, combined: bool = False) -> str:
    """Return the line of the last record."""
    file = InMemoryLogFile()
    log = AccessLog(file, combined=combined, wall_clock=lambda: NOW)
    for record in records:
        log.write(record)
    log.format_pending()
    return file.lines[-1]


def test_json_format() -> None:
    assert json.loads(format_last_line(RECORD)) == {
        "timestamp": "2026-01-31T12:00:00.250000Z",
        "event": "request",
        "level": "info",
        "method": "GET",
        "target": "/a?b=1",
        "protocol": "HTTP/1.1",
        "host": "shop.example",
        "status": 200,
        "complete": True,
        "received": 3,
        "sent": 17,
        "seconds": 0.25,
        "attempts": 1,
        "queue_seconds": 0,
        "connect_seconds": 0,
        "head_seconds": 0.25,
        "replica": "Server-1",
        "client": "192.0.2.1",
        "user_agent": "curl/8.5.0",
        "referer": None,
        "request_id": "made-up",
        "trace_id": "0af7651916cd43dd8448eb211c80319c",
    }


def test_combined_format() -> None:
    assert format_last_line(RECORD, combined=True) == (
        '192.0.2.1 - - [31/Jan/2026:12:00:00 +0000] "GET /a?b=1 HTTP/1.1" 200 17 "-" "curl/8.5.0"\n'
    )


@given(st.binary(), st.binary(), st.text(st.characters(max_codepoint=255)), st.text())
def test_values_cannot_break_line(agent: bytes, referer: bytes, target: str, request_id: str) -> None:
    record = replace(RECORD, user_agent=agent, referer=referer, target=target, request_id=request_id)
    as_json = format_last_line(record)
    assert as_json.isascii()
    assert as_json.isprintable() or as_json[:-1].isprintable()
    read = json.loads(as_json)
    assert (read["target"], read["request_id"]) == (target, request_id)
    assert COMBINED.fullmatch(format_last_line(record, combined=True))


def test_phases_describe_last_attempt() -> None:
    timeline = RequestTimeline(float, waits=[(100.0, 100.5), (101.0, 101.25)])
    refused = UpstreamAttempt(
        "Server-1", "127.0.0.1", 1, 100.5, error="UpstreamRefusedError", failed_at=101.0
    )
    answered = UpstreamAttempt(
        "Server-2", "127.0.0.1", 2, 101.25, connecting=(101.25, 101.5), responded_at=102.0
    )
    timeline.attempts += [refused, answered]
    read = json.loads(format_last_line(replace(RECORD, timeline=timeline)))
    phases = ("attempts", "queue_seconds", "connect_seconds", "head_seconds")
    assert [read[phase] for phase in phases] == [2, 0.75, 0.25, 0.75]
    nobody = json.loads(format_last_line(replace(RECORD, replica="", timeline=RequestTimeline(float))))
    assert [nobody[phase] for phase in phases] == [0, 0, None, None]
    assert nobody["replica"] is None
    assert json.loads(format_last_line(replace(RECORD, replica=""))) == nobody


@pytest.mark.parametrize("combined", [False, True])
def test_logs_correctly_after_cache_overflow(combined: bool) -> None:
    agents = [replace(RECORD, user_agent=b"%d" % number) for number in range(MAX_CACHED_HEADERS + 10)]
    assert f'"{MAX_CACHED_HEADERS + 9}"' in format_last_line(*agents, combined=combined)


def test_request_without_a_trace_has_no_trace_id():
    assert json.loads(format_last_line(replace(RECORD, traceparent=b"")))["trace_id"] is None


def test_includes_service_name() -> None:
    assert json.loads(format_last_line(replace(RECORD, service="api")))["service"] == "api"
    assert "service" not in json.loads(format_last_line(RECORD))


def test_shortcuts_match_the_general_formats() -> None:
    rng = Random(1)
    for seconds in (0.0, 0.989_999_9, 0.999_999_9, *[10 ** rng.uniform(-8, 2) for _ in range(2000)]):
        assert _format_seconds(seconds) == f"{seconds:.6f}"
    for code in range(256):
        is_safe = 0x20 <= code < 0x7F and chr(code) not in '"\\'
        assert _escape_text(f"a{chr(code)}") == (f"a{chr(code)}" if is_safe else f"a\\x{code:02X}")
