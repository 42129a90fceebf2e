"""The arithmetic behind the figures of the experiments and of the benchmark."""

import asyncio
import math
import random
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import ModuleType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from analysis import CHECKOUT, CLONE_ONLY_MESSAGE, coursework_results, report
from analysis.bench import http2_layers, lane, scale, traffic, world
from analysis.context import ExperimentContext
from analysis.experiments import a1, bounded, disruption
from analysis.experiments.a4 import max_deviation
from analysis.load.generator import LoadTarget
from analysis.load.record import LoadRecord, percentile
from analysis.request_distribution import chi_square_critical_value, compute_statistics
from loadbalancer.config.loader.custom_ring import generate_request_ids, simulate_distribution
from loadbalancer.routing.ring import Ring
from tests.support.assertions import assert_mentions

# Each test process would take seconds to import matplotlib.
pytestmark = pytest.mark.slow


@given(
    st.lists(st.floats(0, 1e6), min_size=1, max_size=200),
    st.sampled_from([1.0, 50.0, 90.0, 99.0, 99.9, 100.0]),
)
def test_percentile_splits_at_rank(values: list[float], percent: float) -> None:
    ordered = sorted(values)
    value = percentile(ordered, percent)
    assert sum(one <= value for one in ordered) >= len(ordered) * percent / 100 - 1e-9
    assert sum(one < value for one in ordered) < len(ordered) * percent / 100


def test_empty_percentile_is_nan() -> None:
    assert math.isnan(percentile([], 50))


@pytest.mark.parametrize(("degrees", "expected"), [(1, 6.635), (2, 9.210), (5, 15.086), (99, 134.642)])
def test_chi_square_bound_matches_tables(degrees: int, expected: float) -> None:
    assert chi_square_critical_value(degrees) == pytest.approx(expected, rel=0.02)


def test_chi_square_false_positive_rate() -> None:
    rng = random.Random(1)
    beyond = 0
    for _ in range(1_000):
        counts = [0, 0, 0, 0]
        for _ in range(1_000):
            counts[rng.randrange(4)] += 1
        beyond += compute_statistics(counts)["chi_square"] > chi_square_critical_value(3)
    assert 2 <= beyond <= 25


def test_distribution_statistics() -> None:
    assert compute_statistics([30, 10, 20]) == {
        "mean": 20,
        "deviation": pytest.approx(math.sqrt(200 / 3)),
        "peak_to_mean": 1.5,
        "chi_square": 10,
        "chi_square_bound": chi_square_critical_value(2),
    }


def test_summarizes_record() -> None:
    record = LoadRecord(duration=2.0)
    for number in range(10):
        name = b'{"message":"Hello from Server: S%d"}' % (number % 2)
        record.add(number, number * 0.1, 0.01 * (number + 1), 200, name)
    record.add(10, 1.0, 0.5, 503, b"")
    record.add(11, 1.0, 0.1, 0, b"refused")
    summary = record.summarize()
    assert summary["requests"] == 12
    assert summary["rate"] == 6
    assert summary["failed"] == 2
    assert summary["errors"] == {"status 503": 1, "refused": 1}
    assert summary["replicas"] == {"S0": 5, "S1": 5}
    assert summary["percentiles"]["50"] == pytest.approx(0.05)
    assert summary["max"] == pytest.approx(0.1)
    timeline = record.count_over_time(0.5)
    assert [bucket["answered"] for bucket in timeline] == [5, 5, 0, 0]
    assert [bucket["failed"] for bucket in timeline] == [0, 0, 2, 0]
    assert timeline[2]["slowest"] == 0.5


def test_random_ids_match_ring_command() -> None:
    ids = generate_request_ids(1_000, seed=7)
    ring = Ring.build("classic", range(1, 4))
    counts = simulate_distribution("classic", 3, 1_000, seed=7).counts
    assert counts == {f"Server-{n}": sum(ring.owner(one) == n for one in ids) for n in (1, 2, 3)}
    assert all(len(one) == 6 for one in ids)


def test_noise_distinguishes_published_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The classic rings give each replica what the coursework published, within the noise of random ids."""
    monkeypatch.setattr(coursework_results, "IDS", coursework_results.IDS[::11])
    # Its own cache, because other tests need the counts of all ids.
    monkeypatch.setattr(
        coursework_results, "_ids_by_slot", cache(coursework_results._ids_by_slot.__wrapped__)
    )
    for name, rows in coursework_results.PUBLISHED_COUNTS.items():
        for row in rows:
            shares = list(
                coursework_results.exact_share(name, Ring.build(name, range(1, len(row) + 1))).values()
            )
            assert max_deviation(row, shares) <= 4
            assert max_deviation(list(reversed(row)), shares) > 4


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://127.0.0.1:5000/home", LoadTarget("127.0.0.1", 5000, False, "/home")),
        ("https://x", LoadTarget("x", 443, True, "/")),
        ("http://x/a?b=c", LoadTarget("x", 80, False, "/a?b=c")),
    ],
)
def test_urls_are_parsed(url: str, expected: LoadTarget) -> None:
    assert LoadTarget.parse(url) == expected


@pytest.mark.parametrize("url", ["", "x", "ftp://x/", "http://"])
def test_rejects_invalid_url(url: str) -> None:
    with pytest.raises(ValueError, match=re.escape(url or "http://")):
        LoadTarget.parse(url)


def test_load_bound_matches_paper() -> None:
    assert [bounded.in_flight_limit(factor) for factor in (0, 2, 1.5, 1.25, 1.1)] == [None, 26, 20, 16, 15]


def test_default_ring_moves_fewer_keys_than_modulo(tmp_path: Path) -> None:
    result = asyncio.run(disruption.run(ExperimentContext(tmp_path, quick=True, show=False)))
    rows = {(row["hash"], row["size"]): row for row in result["rows"]}
    for size in range(2, 7):
        row = rows["default", size]
        assert row["between"] == 0, "no key moves between members that stay"
        assert row["joined"] <= 1.2 / (size + 1)
        assert row["left"] <= 1.2 / size
        modulo = rows["modulo N", size]
        assert modulo["joined"] == pytest.approx(size / (size + 1), abs=0.05), "nearly all keys move"


@pytest.mark.wording
def test_failed_exchange_raises() -> None:
    with pytest.raises(RuntimeError, match="a message did not arrive"):
        lane.measure(lane.REQUESTS["curl"], lambda n: b"no HTTP", 10)


def test_all_varied_requests_differ() -> None:
    assert len({traffic.build_request(n, "x").split(b" ")[1] for n in range(5_000)}) == 5_000
    assert len({traffic.build_request(n, "x").partition(b"Cookie: ")[2] for n in range(5_000)}) == 5_000


# -- commands and scripts -------------------------------------------------------------------------------


def test_reports_missing_extra() -> None:
    """`make run` installs no extra."""
    extras = ("asyncpg", "matplotlib", "msgspec", "numpy", "sqlalchemy", "trustme", "uvicorn")
    program = f"""
import sys
sys.modules |= dict.fromkeys({extras})
from analysis.__main__ import commands, main
from analysis.bench import __main__, http2_layers, lane, scale, soak, world
import analysis.bench.sick_replicas.__main__
commands(["--help"], standalone_mode=False)
sys.argv[1:] = ["a1", "--help"]
main()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    for name in (*report.ALL_EXPERIMENTS, "report", "simulate", "likes-rate"):
        assert f"\n  {name} " in done.stdout
    assert (done.returncode, done.stderr.count("\n")) == (1, 1)
    assert_mentions(done.stderr, "matplotlib", "make .venv/.installed-dev")


def test_a1_draws_every_case() -> None:
    names = [case.label for case in a1.build_cases(ExperimentContext(Path()))]
    cases = [{"label": name, "counts": [1, 2, 3], "mean": 2, "peak_to_mean": 1.5} for name in names]
    figure = a1.plot({"requests": 6, "cases": cases})["a1"]
    titles = [axes.get_title("left").partition("\n")[0] for axes in figure.axes if axes.get_title("left")]
    assert titles == names


def test_a1_names_failed_requests() -> None:
    case = {"label": "mine", "counts": [2, 2, 2], "mean": 2, "peak_to_mean": 1, "chi_square": 0}
    table = a1.format_result({"requests": 8, "cases": [{**case, "chi_square_bound": 9}]})
    assert "| mine (2 failed) |" in table


def test_http2_benchmark_handles_many_requests() -> None:
    requests = [http2_layers.CLIENT_HEADERS["h2load"](number) for number in range(1_500)]
    assert all(micros > 0 for micros in http2_layers.measure_layers(requests).values())


@pytest.mark.parametrize(
    ("script", "argv", "sizes"),
    [
        (http2_layers, ["--count", "5", "--runs", "1"], {}),
        (lane, ["--count", "20", "--runs", "1"], {}),
        (scale, [], {"SIZES": (3,)}),
        (world, ["--steps", "10"], {}),
    ],
    ids=lambda value: value.__name__.rpartition(".")[2] if isinstance(value, ModuleType) else "",
)
def test_microbenchmarks_print_results(
    script: ModuleType,
    argv: list[str],
    sizes: dict[str, object],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    for name, value in sizes.items():
        monkeypatch.setattr(script, name, value)
    monkeypatch.setattr(sys, "argv", ["script", *argv])
    with suppress(SystemExit):
        script.main()
    assert re.search(r"\d", capsys.readouterr().out)


@pytest.mark.parametrize("words", ["analysis.bench", "analysis peers"])
def test_developer_commands_require_checkout(tmp_path: Path, words: str) -> None:
    """An installed wheel has the packages, and no folder `tests` beside them."""
    shutil.copytree(CHECKOUT / "analysis", tmp_path / "analysis", ignore=shutil.ignore_patterns("results"))
    ended = subprocess.run(
        [sys.executable, "-m", *words.split()], cwd=tmp_path, capture_output=True, text=True
    )
    assert ended.returncode == 1
    assert ended.stderr.endswith(f"{words.split()[-1]} {CLONE_ONLY_MESSAGE}\n")
    assert ended.stderr.count("\n") == 1
