"""Replay files: which traces they accept, and that trace text cannot escape its script element."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from analysis.__main__ import commands
from analysis.simulation import replay
from tests.support.browser.traces import sample_trace


def test_embedded_trace_cannot_escape_script() -> None:
    html = replay.make(sample_trace()).html
    trace = html.split('id="trace">')[1].split("</script>")[0]
    assert [json.dumps(event, separators=(",", ":")) for event in json.loads(trace)] == sample_trace()
    assert html.count("</script>") == 2


def test_replay_is_self_contained() -> None:
    html = replay.make(sample_trace()).html
    assert "default-src 'none'" in html
    assert "import " not in html.split('<script type="module">')[1].split("//")[0]


@pytest.mark.parametrize(
    "trace", [[], ["{}"], ["no JSON"], ['{"e":"run","version":2}'], ['["e"]'], [sample_trace()[0], "x"]]
)
def test_rejects_invalid_trace(trace: list[str], tmp_path: Path) -> None:
    with pytest.raises(replay.ReplayError, match="version 1"):
        replay.write(trace, tmp_path / "replay.html")
    assert not (tmp_path / "replay.html").exists()


def test_command_writes_replay_or_fails(tmp_path: Path) -> None:
    trace, out = tmp_path / "trace.jsonl", tmp_path / "replay.html"
    trace.write_text("\n".join(sample_trace()))
    assert CliRunner().invoke(commands, ["replay", str(trace), str(out)]).exit_code == 0
    assert out.read_text() == replay.make(sample_trace()).html
    trace.write_text("\ufeff" + "\r\n".join([*sample_trace(), "", ""]), newline="")
    assert CliRunner().invoke(commands, ["replay", str(trace), str(out)]).exit_code == 0
    assert out.read_text() == replay.make(sample_trace()).html
    trace.write_text("text")
    refused = CliRunner().invoke(commands, ["replay", str(trace), str(out)])
    assert refused.exit_code == 2
    assert "version 1" in refused.output


def test_rejects_a_deeply_nested_event() -> None:
    with pytest.raises(replay.ReplayError, match="line 2"):
        replay.make([sample_trace()[0], "[" * 100_000])


def test_rejects_a_huge_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay, "MAX_TRACE_BYTES", 1000)
    trace = tmp_path / "trace.jsonl"
    trace.write_text("\n" * 1001)

    refused = CliRunner().invoke(commands, ["replay", str(trace), str(tmp_path / "replay.html")])
    assert "more than 1,000 bytes" in refused.output


def test_enforces_event_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replay, "MAX_EVENTS", 10)
    with pytest.raises(replay.ReplayError, match=r"\b10\b"):
        replay.make(sample_trace())
