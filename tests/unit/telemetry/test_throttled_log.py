"""Log lines that clients can trigger are throttled, and suppressed lines are counted."""

import asyncio

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry.throttled_log import ThrottledLog


async def test_logs_first_lines_and_counts_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("loadbalancer.telemetry.throttled_log.PERIOD_SECONDS", 0)
    lines: asyncio.Queue[dict[str, object]] = asyncio.Queue()
    bounded = ThrottledLog(
        lambda event, code, **fields: lines.put_nowait(fields),
        "refused",
        limit=2,
        code=LogCode.CLIENTS_REJECTED,
    )
    for _ in range(2):
        for number in range(7):
            bounded.log(number=number)
        assert [await lines.get() for _ in range(3)] == [
            {"number": 0},
            {"number": 1},
            {"more": 5, "seconds": 0},
        ]
