"""The report page, its conclusions, and the sections of `python -m analysis --help`."""

import copy
import json
import re
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from analysis import CHECKOUT, bounded_loads, repeats, report
from analysis.__main__ import COMMAND_PATHS, EXPERIMENTS, commands
from analysis.commands import choose_report_backend, whole_report
from analysis.context import ExperimentContext
from analysis.experiments import a1, a2, a3, a4, bounded, cache, load, policies, scale

# Each test process would take seconds to import matplotlib.
pytestmark = pytest.mark.slow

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
    summary = {"failed": 7, "requests": 9}
    assert "7 of 9" in a3.format_conclusion({"moments": {"up": None}, "summary": summary})
    assert "9" in load.format_conclusion({"runs": [{**summary, "failed": 9}]})
    cases = [
        {"policy": name, "p99": p99, "slow_share": 0} for name, p99 in (("round-robin", 2), ("random", 1))
    ]
    assert policies.format_conclusion({"cases": cases}).startswith("With `random`,")
    cases.append({"policy": "prequal", "p99": 1.1, "slow_share": 0})
    assert policies.format_conclusion({"cases": cases}).startswith("With `random` or `prequal`,")


def test_stored_report_matches_its_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for experiment in report.EXPERIMENTS.values():
        monkeypatch.setattr(experiment, "plot", lambda _: {})
    report.write_report(tmp_path / "README.md", tmp_path, list(STORED.values()))

    written = (tmp_path / "README.md").read_text()
    stored = (CHECKOUT / "analysis/results/report/README.md").read_text().splitlines()
    outdated = [line for line in written.splitlines() if line not in stored and "performance.md" not in line]
    assert not outdated, "run python -m analysis report --redraw"
    assert re.findall(r"^## ([\w-]+)", written, re.MULTILINE)[:5] == ["Summary", "A-1", "A-2", "A-3", "A-4"]
    assert "## Why bounded loads are the default" in written


def test_a1_derives_the_share_that_a4_computes() -> None:
    (case,) = (case for case in STORED["a4"]["result"]["cases"] if case["label"] == "classic, N = 3")
    assert f"{max(case['id_share']):.1%} of the ids" in a1.format_result(STORED["a1"]["result"])


def test_a4_follows_the_data() -> None:
    result = copy.deepcopy(STORED["a4"]["result"])
    assert "**not**" not in a4.format_result(result) + a4.format_conclusion(result)

    result["cases"][-1] |= {"noise": 4.1, "id_share": [1, 0, 0, 0, 0, 0]}
    assert "do **not** agree" in a4.format_result(result)
    assert "`classic-sha256` is **not** more even" in a4.format_conclusion(result)


@pytest.mark.parametrize(
    ("unbounded", "verdict"), [((0.5, 0.91, 0.93), "overlap"), ((0.95, 0.96, 0.97), "5.0 points lower")]
)
def test_cache_claims_only_a_difference_that_every_run_shows(
    unbounded: tuple[float, ...], verdict: str
) -> None:
    runs = [
        [
            {"policy": policy, "nodes": 5, "ratio": ratio, "predicted": 0.9}
            for policy, ratio in zip((cache.HASHED, cache.UNBOUNDED), ratios, strict=True)
        ]
        for ratios in zip((0.9, 0.91, 0.92), unbounded, strict=True)
    ]
    assert verdict in cache.format_conclusion({"cases": repeats.merge_runs(runs)})


def test_scale_ignores_one_slow_run() -> None:
    def make_run(seconds: float) -> list[dict[str, Any]]:
        return [{"backend": "process", "n": 2, "add": seconds}]

    result = {**STORED["scale"]["result"], "changes": repeats.merge_runs([make_run(s) for s in (9, 1, 2)])}
    assert "2.0 s for 2 processes" in scale.format_conclusion(result)


def test_load_compares_with_the_replicas_alone() -> None:
    proxied = {**STORED["load"]["result"]["runs"][0], "label": "closed loop", "rate": 900, "repeats": []}
    direct = {**proxied, "label": "closed loop" + load.DIRECT, "rate": 1_000}
    assert (
        "900 requests per second through the load balancer, and 1,000 without it."
        in load.format_conclusion({"runs": [direct, proxied]})
    )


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


def with_runs(case: dict[str, Any], name: str, values: tuple[float, ...]) -> dict[str, Any]:
    """Return a copy of a stored case that has one run for each of these values of a figure."""
    (merged,) = repeats.merge_runs([[{**case, "repeats": [], name: value}] for value in values])
    return merged


@pytest.mark.parametrize(
    ("rates", "verdict"),
    [
        ((2_000,), "unknown: a single run"),
        ((1_050, 2_000, 2_100), "within the noise"),
        ((1_900, 2_000, 2_100), "2.00 times as high"),
        ((400, 500, 600), "0.50 times as high"),
    ],
)
def test_load_derives_the_effect_of_more_clients(rates: tuple[float, ...], verdict: str) -> None:
    _, few, many, *_ = STORED["load"]["result"]["runs"]
    runs = [with_runs(few, "rate", (900, 1_000, 1_100)), with_runs(many, "rate", rates)]

    assert f"| closed loop, 1,000 clients | {verdict} |" in load.format_result({"url": "/", "runs": runs})


async def test_every_second_run_goes_backward() -> None:
    order = []

    async def measure(name: str) -> dict[str, Any]:
        order.append(name)
        return {"name": name}

    for run_number in range(3):
        results = await repeats.measure_in_alternating_order([partial(measure, n) for n in "ab"], run_number)
        assert results == [{"name": "a"}, {"name": "b"}]

    assert "".join(order) == "abbaab"


async def test_bounded_reports_the_range_of_its_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    in_flight = iter(range(15))

    async def measure(_: ExperimentContext, factor: float, *__: object) -> dict[str, Any]:
        figures = {"peak_in_flight": next(in_flight), "peak_to_mean": max(factor or 3, 1.25), "away": 0}
        return {"factor": factor, "bound": bounded.in_flight_limit(factor), "failed": 0, **figures}

    monkeypatch.setattr(bounded, "_measure", measure)
    result = await bounded.run(ExperimentContext(tmp_path, requests=20))

    assert "| — | 9 (0 to 10) |" in bounded.format_result(result)
    assert bounded.format_conclusion(result).endswith("The runs show no gain from 1.25 to 1.1.")


@pytest.mark.parametrize(
    ("peaks", "slow_shares", "verdict"),
    [
        ((1.3, 1.4), (0.05, 0.06), "rests on the gain with popular keys and with steering."),
        ((1.3,), (0.05, 0.06), "rests on the gain with steering."),
        ((1.3,), (0.05,), "Single runs cannot show"),
        ((1.3, 1.9), (0.05, 0.2), "**not**"),
        ((2.1, 2.2), (0.05, 0.06), "**not**"),
    ],
)
def test_the_case_for_bounded_loads_follows_the_data(
    peaks: tuple[float, ...], slow_shares: tuple[float, ...], verdict: str
) -> None:
    saved = copy.deepcopy(STORED)
    popular, slow = saved["bounded"]["result"], saved["policies"]["result"]
    popular["cases"] = [
        with_runs(case, "peak_to_mean", peaks if case["factor"] else (1.8, 2.0)) for case in popular["cases"]
    ]
    slow["cases"] = [
        with_runs(case, "slow_share", slow_shares if case["policy"] == "hash, bounded" else (0.19, 0.21))
        for case in slow["cases"]
    ]
    assert verdict in "\n".join(bounded_loads.format_section([*saved.values()]))

    del saved["policies"]
    assert bounded_loads.format_section([*saved.values()]) == []


def test_a4_draws_all_panels_on_one_scale() -> None:
    figure = a4.plot(STORED["a4"]["result"])["a4"]
    assert len({axes.get_ylim() for axes in figure.axes}) == 1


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
