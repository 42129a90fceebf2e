"""Runs the load generator, and every experiment with few requests on the real system.

The experiments and the benchmark measure the product and promise users nothing: most run in `make long`.
"""

import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from analysis import report, request_distribution
from analysis.bench import comparison, replica_kills
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentSystem, read_events
from analysis.experiments import simulated
from loadbalancer.config.loader.custom_ring import simulate_distribution
from tests.support.experiments import REQUESTS, run_analysis
from tests.support.harness import LoadBalancer, free_port, replica_command


def test_load_in_a_closed_loop(tmp_path: Path) -> None:
    with LoadBalancer(replicas=2) as lb:
        (run,) = run_analysis(tmp_path, "load", f"http://127.0.0.1:{lb.port}/home", "--concurrency", "20")[
            "runs"
        ]
        assert (run["requests"], run["failed"], run["statuses"]) == (REQUESTS, 0, {"200": REQUESTS})
        assert sum(run["replicas"].values()) == REQUESTS
        assert set(run["replicas"]) == {"Server-1", "Server-2"}
        assert 0 < run["percentiles"]["50"] <= run["percentiles"]["99.9"] <= run["max"]
        metrics = lb.call("GET", "/lb/metrics").body.decode()
        counted = re.findall(r'^lb_requests_total\{.*status="200"\} (\S+)$', metrics, re.MULTILINE)
        assert sum(map(float, counted)) == REQUESTS


@pytest.mark.long
def test_open_loop_includes_queueing_delay(tmp_path: Path) -> None:
    with LoadBalancer("--command", replica_command("odd"), "--load-factor", "0", replicas=1) as lb:
        url = f"http://127.0.0.1:{lb.port}/slow?seconds=0.04"
        (run,) = run_analysis(tmp_path, "load", url, "--rate", "100", "--concurrency", "1", requests=60)[
            "runs"
        ]
        # One connection answers at most 25 requests a second. Half of 60 requests wait for over 0.8 s.
        assert (run["requests"], run["failed"]) == (60, 0)
        assert run["percentiles"]["50"] > 0.8


@pytest.mark.long
def test_load_counts_failures_by_kind(tmp_path: Path) -> None:
    (run,) = run_analysis(tmp_path, "load", f"http://127.0.0.1:{free_port()}/")["runs"]
    assert run["errors"] == {"refused": REQUESTS}
    with LoadBalancer("--command", replica_command("odd"), "--eject-after", "0", replicas=1) as lb:
        (run,) = run_analysis(tmp_path, "load", f"http://127.0.0.1:{lb.port}/teapot")["runs"]
        assert run["errors"] == {"status 418": REQUESTS}


@pytest.mark.long
def test_a1_counts_equal_the_ring(tmp_path: Path) -> None:
    cases = {case["label"]: case for case in run_analysis(tmp_path, "A-1")["cases"]}
    assert len(cases) == 8
    for name in ("classic", "classic-modified", "classic-sha256", "default"):
        expected = list(simulate_distribution(name, 3, REQUESTS, seed=1).counts.values())
        assert cases[f"ring {name}"]["counts"] == expected, (
            "each request goes to the replica that the ring gives"
        )
    assert all(sum(case["counts"]) == REQUESTS for case in cases.values())
    assert cases["round-robin"]["counts"] == [REQUESTS // 3] * 3
    assert cases["weighted 2:1:1"]["counts"] == [REQUESTS // 2, REQUESTS // 4, REQUESTS // 4]


@pytest.mark.long
def test_a2_counts_equal_the_ring(tmp_path: Path) -> None:
    for case in run_analysis(tmp_path, "a2")["hashed"]:
        assert case["counts"] == list(
            simulate_distribution("default", case["replicas"], REQUESTS, seed=1).counts.values()
        )
        assert case["mean"] == REQUESTS / case["replicas"]


@pytest.mark.long
def test_a3_measures_the_kill_and_the_recovery(tmp_path: Path) -> None:
    result = run_analysis(tmp_path, "a3")
    assert result["summary"]["failed"] == 0
    moments = result["moments"]
    assert 0 < moments["down"] <= moments["starting"] < moments["up"] < 20
    calls = {(call["call"], call["status"]) for call in result["calls"]}
    assert {("GET /home", 200), ("GET /other", 400), ("POST /add", 200), ("POST /add", 400)} <= calls
    answered = sum(bucket["answered"] for bucket in result["timeline"])
    assert answered == pytest.approx(600, rel=0.1), "200 a second for three seconds, without the last step"


@pytest.mark.long
def test_a4_agrees_with_the_published_and_the_computed_counts(tmp_path: Path) -> None:
    cases = run_analysis(tmp_path, "a4")["cases"]
    assert {case["ring"] for case in cases} == {"classic", "classic-modified", "classic-sha256"}
    for case in cases:
        assert case["noise"] <= 4
        assert case["published_noise"] <= 4
        assert sum(case["id_share"]) == pytest.approx(1)
        assert sum(case["slot_share"]) == pytest.approx(1)


@pytest.mark.long
def test_disruption_covers_every_ring_and_modulo_n(tmp_path: Path) -> None:
    rows = run_analysis(tmp_path, "disruption")["rows"]
    assert {row["hash"] for row in rows} == {
        "classic",
        "classic-modified",
        "classic-sha256",
        "default",
        "modulo N",
    }


@pytest.mark.long
def test_bounded_loads_bound_the_load(tmp_path: Path) -> None:
    cases = run_analysis(tmp_path, "bounded")["cases"]
    assert [case["factor"] for case in cases] == [0, 1.5, 1.1]
    assert cases[0]["away"] == 0, "without a bound, the owner of a key gets all its requests"
    assert cases[-1]["away"] > 0
    for case in cases:
        assert case["failed"] == 0
        assert case["bound"] is None or 0 < case["peak_in_flight"] <= case["bound"]


@pytest.mark.long
def test_load_aware_policies_avoid_slow_replica(tmp_path: Path) -> None:
    # In a shorter run, the first stall of a busy machine decides the shares.
    cases = {case["policy"]: case for case in run_analysis(tmp_path, "policies", requests=2_000)["cases"]}
    assert cases["round-robin"]["slow_share"] == pytest.approx(0.2, abs=0.02), "one of five"
    for policy in ("least-connections", "power-of-two", "hash, bounded"):
        assert cases[policy]["slow_share"] < 0.16
        assert cases[policy]["failed"] == 0


@pytest.mark.long
def test_scale_times_changes_and_picks(tmp_path: Path) -> None:
    result = run_analysis(tmp_path, "scale")
    assert [row["n"] for row in result["changes"] if row["backend"] == "process"] == [1, 2]
    assert all(0 < row["add"] < 60 and 0 < row["rm"] < 60 for row in result["changes"])
    assert all(0 < row["pick"] < 0.01 for row in result["picks"])


@pytest.mark.long
def test_peers_compares_both_lanes_with_nginx(tmp_path: Path) -> None:
    result = run_analysis(tmp_path, "peers")
    if result["missing"]:
        pytest.skip(result["missing"])
    rows = {(row["name"], row["connections"]): row for row in result["rows"]}
    assert rows["nginx", 64]["ratio"] == 1
    assert rows["this, fast lane", 64]["rate"] > rows["this, asgi lane", 64]["rate"]
    assert rows["this, fast lane", 64]["failures"] == 0


@pytest.fixture
def only_nginx(tmp_path: Path) -> str:
    """Make a PATH without `/usr/sbin`, where HAProxy is, and return it: fewer peers take less time."""
    folder = tmp_path / "programs"
    folder.mkdir()
    if (nginx := shutil.which("nginx")) is not None:
        (folder / "nginx").symlink_to(nginx)
    return f"{folder}:/usr/local/bin:/usr/bin:/bin"


def run_bench(*options: str, path: str | None = None) -> "subprocess.CompletedProcess[str]":
    """Run the shortest benchmark, or skip the test if a program that it needs is not installed."""
    try:
        comparison.check_prerequisites()
    except comparison.ComparisonError as error:
        pytest.skip(str(error))
    quick = ["--runs", "1", "--seconds", "1", "--connections", "8", "--many", "100", "--clients", "20"]
    return subprocess.run(
        [sys.executable, "-m", "analysis.bench", *quick, "--kills", "1", "--body", "64", *options],
        capture_output=True,
        text=True,
        timeout=110,
        env={**os.environ, "PATH": path or os.environ["PATH"]},
    )


def fast_lane_rows(text: str) -> list[list[str]]:
    """The cells of the fast lane's row in each table."""
    return [
        [cell.strip() for cell in line.split("|")[1:-1]]
        for line in text.splitlines()
        if line.startswith("| this, fast lane")
    ]


@pytest.mark.long
def test_the_bench_writes_its_tables_into_a_page(tmp_path: Path, only_nginx: str) -> None:
    page = tmp_path / "page.md"
    page.write_text("before\n<!-- bench -->\nold\n<!-- /bench -->\nafter\n")
    completed = run_bench("--only", "varied,tail,memory,bodies", "--report", str(page), path=only_nginx)
    assert completed.returncode == 0, completed.stderr
    text = page.read_text()
    assert text.startswith("before\n<!-- bench -->\n")
    assert text.endswith("<!-- /bench -->\nafter\n")
    assert "old" not in text
    varied, tail, memory, bodies = fast_lane_rows(text)
    assert int(varied[2].replace(",", "")) > 1_000
    assert float(varied[5]) > 0
    assert varied[7] == "0"
    assert 0 < float(tail[4]) < 1_000
    assert memory[1] == "0"
    assert float(bodies[2]) > 0
    assert float(bodies[4]) > 0


@pytest.mark.long
def test_the_bench_measures_crowds_short_connections_and_kills(only_nginx: str) -> None:
    completed = run_bench("--only", "crowd,short,kills", path=only_nginx)
    assert completed.returncode == 0, completed.stderr
    one_request, many_requests, short = fast_lane_rows(completed.stdout)
    assert 0 < float(one_request[2]) <= float(one_request[3]) < 10
    assert 0 < float(many_requests[2]) < 10
    assert int(short[2].replace(",", "")) > 100
    assert short[7] == "0"
    row = r"^\| (?:the sample replica|a minimal replica) \| 1 \| [0-9,]+ \| [0-9,]+ \| (\d+)"
    failed = re.findall(row, completed.stdout, re.MULTILINE)
    assert len(failed) == 2
    assert all(int(count) < replica_kills.CLIENTS for count in failed), (
        "at most the requests in flight to the killed replica fail"
    )


@pytest.mark.long
def test_bench_measures_all_features_and_tls() -> None:
    completed = run_bench("--only", "laden,tls,http2")
    assert completed.returncode == 0, completed.stderr
    speeds = fast_lane_rows(completed.stdout)
    assert len(speeds) == (3 if shutil.which("h2load") else 1)
    for speed in speeds:
        assert int(speed[2].replace(",", "")) > 100
        assert speed[7] == "0"


def test_bench_rejects_unknown_row() -> None:
    completed = run_bench("--only", "varied,speed")
    assert completed.returncode == 2
    assert all(row in completed.stderr for row in ("speed", "varied", "laden"))


@pytest.mark.long
def test_reports_missing_backend_in_one_line(tmp_path: Path) -> None:
    completed = subprocess.run(
        [sys.executable, "-m", "analysis", "a3", "--quick", "--backend", "docker", "--out", str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=110,
        env={"PATH": "/nowhere", "DOCKER_HOST": "unix:///nowhere.sock"},
    )
    assert completed.returncode == 1
    assert "nowhere.sock" in completed.stderr
    assert completed.stderr.count("\n") == 1


def test_renders_every_stored_result() -> None:
    stored = Path(report.__file__).parent / "results" / "report"
    for name, experiment in report.EXPERIMENTS.items():
        saved = json.loads((stored / f"{name}.json").read_text())
        assert experiment.format_result(saved["result"]), name


@pytest.mark.long
def test_caches_hit_when_the_path_is_hashed(tmp_path: Path) -> None:
    (case,) = run_analysis(tmp_path, "cache")["cases"]
    assert (case["policy"], case["nodes"]) == ("hash on path", 2)
    assert abs(case["ratio"] - case["predicted"]) < 0.2


@pytest.mark.long
def test_simulation_matches_real_fleet(tmp_path: Path) -> None:
    result = run_analysis(tmp_path, "simulated")
    for case in result["cases"]:
        assert case["replicas"] == 3
        # A policy that draws at random has other shares in each run, by four standard errors at most.
        drawn = 4 * math.sqrt(2 * (1 / 3) * (2 / 3) / result["requests"])
        assert simulated.share_error(case) < (drawn if case["policy"] == "power-of-two" else 0.05)
        real, computed = case["real"]["percentiles"]["50"], case["simulated"]["percentiles"]["50"]
        # No upper bound: a busy machine adds any time to the real one. The report has figures.
        if case["policy"] == "round-robin":  # Only this policy gives both fleets the same queues.
            assert computed <= real, "the load balancer adds its own time"
    medians = {case["simulated"]["percentiles"]["50"] for case in result["cases"]}
    assert len(medians) == len(result["cases"]), "without queueing, all policies look alike"


@pytest.mark.long
def test_hung_replica_is_replaced(tmp_path: Path) -> None:
    (case,) = run_analysis(tmp_path, "hang")["cases"]
    (run,) = case["runs"]
    assert (case["misses"] - 1) * case["interval"] < run["detected"] <= run["replaced"]
    assert run["failed"] == 0


async def test_report_warns_about_disturbed_cases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    count = request_distribution._count_responses

    async def disturbed(
        context: ExperimentContext,
        system: ExperimentSystem,
        place: int,
        case: request_distribution.DistributionCase,
    ) -> dict[str, Any]:
        if place == 1:
            async for _, event in read_events(system, "/lb/services/c1/events"):
                if "replicas" in event:
                    await system.kill(event["replicas"][0])
                elif event["event"] == "up":
                    break
        if place == 2:
            os.kill(system.pid, signal.SIGKILL)
        return await count(context, system, place, case)

    monkeypatch.setattr(request_distribution, "_count_responses", disturbed)
    context = ExperimentContext(tmp_path, requests=20, show=False)
    patient = ("--heartbeat-timeout", "30")
    cases = await request_distribution.measure_spread(
        context,
        [request_distribution.DistributionCase(name, 1, patient) for name in ("calm", "killed", "ended")],
    )
    assert [case["counts"] for case in cases] == [[20], [20], [0]]
    text = report.format_saved_result(context.save("a2", {"requests": 20, "hashed": cases, "bounded": cases}))
    assert re.search(r"\*\*Warning:\*\* killed: .*c1-1", text)
    assert "**Warning:** ended: " in text
    assert "calm" not in text
