"""The report page, its conclusions, and the sections of `python -m analysis --help`."""

import copy
import json
import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from analysis import CHECKOUT, bounded_loads, report
from analysis.__main__ import COMMAND_PATHS, EXPERIMENTS, commands
from analysis.commands import choose_report_backend, whole_report
from analysis.context import ExperimentContext
from analysis.experiments import a2, a3, a4, cache, load, policies

STORED = {saved["experiment"]: saved for saved in report.load_results(CHECKOUT / "analysis/results/report")}


def test_help_lists_every_command_once() -> None:
    listed = re.findall(r"^  ([a-z]\S+) ", CliRunner().invoke(commands, ["--help"]).output, re.MULTILINE)
    assert sorted(listed) == sorted({*COMMAND_PATHS, *EXPERIMENTS})
    assert listed[:5] == ["load", *report.COURSEWORK_EXPERIMENTS]


def test_coursework_experiments_prefer_containers() -> None:
    assert choose_report_backend("a1", None, has_engine=True) == "docker"
    assert choose_report_backend("a1", None, has_engine=False) == "process"
    assert choose_report_backend("a1", "process", has_engine=True) == "process"
    assert choose_report_backend("load", None, has_engine=True) == "process"


@pytest.mark.parametrize("name", report.EXPERIMENTS)
def test_every_result_has_a_conclusion(name: str) -> None:
    conclusion = report.EXPERIMENTS[name].format_conclusion(STORED[name]["result"])
    assert conclusion in report.format_saved_result(STORED[name])
    assert any(map(str.isdigit, conclusion))


def test_conclusions_follow_the_data() -> None:
    assert "**not**" in a4.format_conclusion({"cases": [{"noise": 4.1, "published_noise": 0}]})
    assert "**not**" not in a4.format_conclusion({"cases": [{"noise": 3.9, "published_noise": 0}]})
    summary = {"failed": 7, "requests": 9}
    assert "7 of 9" in a3.format_conclusion({"moments": {"up": None}, "summary": summary})
    assert "9" in load.format_conclusion({"runs": [{**summary, "failed": 9}]})
    cases = [
        {"policy": name, "p99": p99, "slow_share": 0} for name, p99 in (("round-robin", 2), ("random", 1))
    ]
    assert policies.format_conclusion({"cases": cases}).startswith("`random`")


def test_repeating_one_experiment_keeps_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(_: ExperimentContext) -> Any:
        return STORED["cache"]["result"]

    monkeypatch.setattr(cache, "run", run)
    monkeypatch.setattr("analysis.plots.save_figure", lambda *_: None)
    monkeypatch.setattr("analysis.context.describe_commit", lambda: "22222222")
    folder = tmp_path / "report"
    folder.mkdir()
    (folder / "a2.json").write_text(json.dumps({**STORED["a2"], "commit": "11111111"}))
    result = CliRunner().invoke(whole_report, ["cache", "--quick", "--out", str(tmp_path)])
    assert result.exit_code == 0, result.output
    page = (folder / "README.md").read_text()
    assert all(
        text in page for text in ("| a2 | 11111111 |", "| cache | 22222222 |", "(a2.svg)", "(cache.svg)")
    )
    assert re.findall(r"Commit: (\w+)", page) == ["11111111", "22222222"]


def test_the_case_for_bounded_loads_follows_the_data() -> None:
    saved = copy.deepcopy(STORED)
    section = "\n".join(bounded_loads.format_section([*saved.values()]))
    assert section in (CHECKOUT / "analysis/results/report/README.md").read_text()
    assert "outweigh" in section
    for case in saved["bounded"]["result"]["cases"]:
        case["peak_to_mean"] = 1.5
    assert "**not**" in "\n".join(bounded_loads.format_section([*saved.values()]))
    del saved["policies"]
    assert bounded_loads.format_section([*saved.values()]) == []


@pytest.mark.parametrize(("arguments", "status"), [(["--redraw"], 1), (["--redraw", "a1"], 2), (["a9"], 2)])
def test_rejects_bad_arguments(tmp_path: Path, arguments: list[str], status: int) -> None:
    assert CliRunner().invoke(whole_report, [*arguments, "--out", str(tmp_path)]).exit_code == status
    assert not list(tmp_path.iterdir())


async def test_a2_reports_the_range_of_its_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def measure(context: ExperimentContext, cases: list[object]) -> list[dict[str, Any]]:
        return [{**STORED["a2"]["result"]["hashed"][0], "deviation": 10 * context.seed} for _ in cases]

    monkeypatch.setattr("analysis.request_distribution.measure_spread", measure)
    result = await a2.run(ExperimentContext(tmp_path))
    assert "| 20 (10 to 30) |" in a2.format_result(result)
