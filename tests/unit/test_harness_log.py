"""The harness reports a whole traceback, even if it arrives as lines of plain text."""

import io
import threading

from analysis.harness import load_balancer


def test_plain_traceback_is_kept_whole(monkeypatch):
    monkeypatch.setattr(load_balancer, "unexpected_errors", errors := [])
    head, rest = "Traceback (most recent call last):\n", '  File "a.py", line 1\nKeyError: 1\n'
    log = f'earlier output\n{head}{{"event": "a record of another process"}}\n{rest}'

    load_balancer.LoadBalancer()._read_log(io.BytesIO(log.encode()), threading.Event())
    assert errors == [{"event": head + rest}]
