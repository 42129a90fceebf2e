"""`loadbalancer status` on 80 columns."""

from typing import Any

from tests.support.cli.responses import make_row, render_status

NORMAL_TRAFFIC = {"requests": 123_456, "errors": 0, "p50": 2.0, "p99": 120.0}


def render_replicas(replicas: list[dict[str, Any]], slow: str = "") -> str:
    traffic = {each["hostname"]: NORMAL_TRAFFIC for each in replicas} | {
        slow: {**NORMAL_TRAFFIC, "p50": 2500.0}
    }
    return render_status(
        {
            "fleet": {"replicas": replicas},
            "deployment": {"state": "idle", "from": None, "to": {"version": 2, "image": "shop:2"}},
            "scaling": {"state": "off"},
            "status": {
                "level": "good",
                "verdict": "Serving",
                "problems": [],
                "service": "shop",
                "services": [{"service": "shop", "certificate": None}],
                "replicas": traffic,
            },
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
