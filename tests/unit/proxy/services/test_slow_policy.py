"""The warning about a slow policy file."""

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.proxy.services import slow_policy
from loadbalancer.proxy.services.slow_policy import TimedPolicyFile


@pytest.mark.parametrize(
    ("durations", "warnings"),
    [([0.2] * 5, 1), ([0.02] * 20, 1), ([0.1, 0.0] * 20, 0), ([0.001] * 500, 0)],
    ids=["sleeps", "always-slow", "interrupted", "fast"],
)
def test_slow_policy_is_named_once(monkeypatch, durations, warnings):
    times = iter([time for seconds in durations for time in (0.0, seconds)])
    monkeypatch.setattr(slow_policy, "precise_time", lambda: next(times))
    pick = TimedPolicyFile("my.py", "def pick(key, replicas): return replicas[0]").load()

    with capture_logs() as records:
        assert {pick("a", ["first"]) for _ in durations} == {"first"}

    assert [record["code"] for record in records] == [LogCode.POLICY_SLOW] * warnings
    assert all("my.py" in record["reason"] for record in records)
