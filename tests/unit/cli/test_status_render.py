"""`loadbalancer status` on 80 columns."""

from typing import Any

from tests.support.cli.responses import (
    make_problem,
    make_row,
    make_status,
    make_traffic,
    render_status,
)

NORMAL_TRAFFIC = make_traffic(requests=123_456, p50=2.0, p99=120.0)


def render_replicas(replicas: list[dict[str, Any]], slow: str = "", **problem: Any) -> str:
    traffic = {each["hostname"]: NORMAL_TRAFFIC for each in replicas} | {
        slow: {**NORMAL_TRAFFIC, "p50": 2500.0}
    }
    return render_status(
        {
            "fleet": {"replicas": replicas},
            "deployment": {"id": 0, "state": "idle", "from": None, "to": {"version": 2, "image": "shop:2"}},
            "scaling": {"state": "off"},
            "status": make_status("shop")
            | {"problems": [make_problem("shop", **problem)] if problem else [], "replicas": traffic},
        }
    )


def test_lists_down_and_slow_replicas_first() -> None:
    replicas = [make_row(f"Server-{n:03}-583", 0) for n in range(100)]
    for n in range(90, 95):
        replicas[n] |= {"state": "down", "reason": f"heartbeat refused at 127.0.0.1:210{n}"}
    text = render_replicas(replicas, slow="Server-050-583")
    lines = [line.split() for line in text.splitlines()]
    assert lines[3][:2] == ["Server-090-583", "down"]
    assert lines[8] == ["Server-050-583", "up", "3", "2057", "123456", "2.5s", "120ms"]
    assert len(lines) < 110
    assert (text.count("127.0.0.1"), "…" in text, "errors" in text) == (1, False, False)


def test_wraps_long_names_and_escapes_reasons() -> None:
    text = render_replicas(
        [{**make_row("z" * 63, 0), "version": 1}, {**make_row("b", 0), "reason": "\x1b[2J[/red]\r"}]
    )
    assert text.count("z") == 63
    assert text.count("123456") == 2
    assert r"\x1b[2J[/red]\r" in text


def test_does_not_repeat_the_reason_that_a_problem_quotes() -> None:
    reasons = {"a": "exited", "b": "exited", "c": "timed out"}
    replicas = [make_row(name, 0) | {"state": "down", "reason": reason} for name, reason in reasons.items()]
    text = render_replicas(replicas, trouble="b exited", replica="b")
    assert (text.count("exited"), text.count("timed out")) == (1, 1)


def test_narrows_the_gaps_before_it_cuts_a_cell() -> None:
    replicas = [make_row("storefront-123-456", 0) | {"version": 1}, make_row("b", 0) | {"state": "starting"}]
    text = render_replicas(replicas)
    assert "…" not in text
    assert text.splitlines()[3].split() == [
        "storefront-123-456",
        "up",
        "1",
        "3",
        "2057",
        "123456",
        "2.0ms",
        "120ms",
    ]
