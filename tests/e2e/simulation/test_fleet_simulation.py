"""The fleet simulation, checked against queueing theory, the hash ring and manual calculations."""

import json
import math
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from analysis.__main__ import commands
from analysis.simulation.fleet_requests import (
    KeyDistribution,
    RequestBatch,
    ServiceTimeDistribution,
    generate_poisson_requests,
    read_trace,
)
from analysis.simulation.fleet_simulation import (
    FleetSimulation,
    FleetSimulationError,
    FleetSimulationSettings,
    MembershipChange,
)
from loadbalancer.routing.ring import Ring
from server.ratings.csv_table import CsvTableError

MEAN = 0.05
EXPONENTIAL = ServiceTimeDistribution("exponential", (MEAN,))


def simulate(
    settings: FleetSimulationSettings, requests: int = 20_000, utilization: float = 0.6
) -> dict[str, Any]:
    rate = utilization * settings.replicas * max(settings.concurrency, 1) / MEAN
    keys = KeyDistribution() if settings.policy == "consistent-hash" else None
    return (
        FleetSimulation(settings)
        .run(generate_poisson_requests(requests, rate, EXPONENTIAL, keys, seed=7))
        .to_json()
    )


def simulate_requests(
    settings: FleetSimulationSettings, times: list[float], seconds: list[float]
) -> dict[str, Any]:
    keys = [f"key-{n}" for n in range(len(times))]
    return FleetSimulation(settings).run([RequestBatch(times, keys, seconds)]).to_json()


# -- against queueing theory --------------------------------------------------------------------------


def test_random_policy_matches_mm1() -> None:
    # With Poisson arrivals and random replicas, each replica is an M/M/1 queue: latency is exponential.
    result = simulate(FleetSimulationSettings(20, "random"), requests=200_000, utilization=0.5)
    latency = result["latency"]
    assert latency["mean"] == pytest.approx(MEAN / 0.5, rel=0.05)
    assert latency["percentiles"]["50"] == pytest.approx(MEAN / 0.5 * math.log(2), rel=0.05)
    assert latency["percentiles"]["99"] == pytest.approx(MEAN / 0.5 * math.log(100), rel=0.08)
    assert result["in_flight"]["mean"] == pytest.approx(20 * 0.5 / (1 - 0.5), rel=0.07)
    assert result["in_flight"]["found"]["mean"] == pytest.approx(0.5 / (1 - 0.5), rel=0.07)
    assert result["service_mean"] == pytest.approx(MEAN, rel=0.02)


def test_single_replica_matches_erlang_c() -> None:
    # M/M/c with c = 4 and load a = 2.4: the mean wait is C(c, a) / (c/MEAN - a/MEAN), Erlang's C formula.
    c, a = 4, 2.4
    top = a**c / math.factorial(c) / (1 - a / c)
    erlang_c = top / (sum(a**k / math.factorial(k) for k in range(c)) + top)
    result = simulate(
        FleetSimulationSettings(1, "round-robin", concurrency=c), requests=200_000, utilization=a / c
    )
    assert result["latency"]["mean"] == pytest.approx(MEAN + erlang_c * MEAN / (c - a), rel=0.05)


def test_unlimited_concurrency_never_queues() -> None:
    result = simulate_requests(
        FleetSimulationSettings(1, "random", concurrency=0), [0.0, 0.1, 0.2], [3.0, 3.0, 3.0]
    )
    assert result["latency"]["max"] == pytest.approx(3.0)
    assert result["in_flight"]["found"]["max"] == 2


@pytest.mark.parametrize("policy", ["least-connections", "power-of-two", "consistent-hash"])
def test_load_aware_policies_beat_random(policy: str) -> None:
    chosen = simulate(FleetSimulationSettings(50, policy), utilization=0.8)["latency"]["percentiles"]["99"]
    assert (
        chosen
        < 0.7
        * simulate(FleetSimulationSettings(50, "random"), utilization=0.8)["latency"]["percentiles"]["99"]
    )


@pytest.mark.parametrize("policy", ["peak-ewma", "prequal"])
def test_latency_aware_policies_avoid_slow_replica(policy: str) -> None:
    one_slow = simulate(FleetSimulationSettings(5, policy, concurrency=0, slow=1, slow_factor=10.0), 8_000)[
        "latency"
    ]
    none_slow = simulate(FleetSimulationSettings(5, policy, concurrency=0), 8_000)["latency"]
    assert one_slow["percentiles"]["99"] <= 2 * none_slow["percentiles"]["99"]


# -- by hand ----------------------------------------------------------------------------------------------


def test_replica_queue_is_fifo() -> None:
    result = simulate_requests(
        FleetSimulationSettings(2, "round-robin"), [0, 0.25, 0.5, 0.75, 5.0], [1.0, 3.0, 1.0, 1.0, 1.0]
    )
    # Server-1: 0 to 1, 1 to 2, 5 to 6. Server-2: 0.25 to 3.25, 3.25 to 4.25.
    assert sorted(value for _, value in result["curve"])[0] == 1.0
    assert result["latency"]["mean"] == pytest.approx((1 + 3 + 1.5 + 3.5 + 1) / 5)
    assert result["latency"]["max"] == pytest.approx(3.5)
    assert result["by_replica"] == {"Server-1": 3, "Server-2": 2}
    assert result["seconds"] == pytest.approx(6.0)
    assert result["in_flight"]["found"]["percentiles"]["50"] == 0
    assert result["in_flight"]["found"]["max"] == 1


def test_slow_replica_gets_fewer_requests() -> None:
    slow = simulate(
        FleetSimulationSettings(4, "least-connections", slow=1, slow_factor=10.0), utilization=0.5
    )
    assert slow["by_replica"]["Server-1"] < 0.5 * min(slow["by_replica"][f"Server-{n}"] for n in (2, 3, 4))
    assert (
        simulate_requests(FleetSimulationSettings(1, "random", slow=1), [0.0], [2.0])["latency"]["max"]
        == 20.0
    )


def test_weights_determine_shares() -> None:
    result = simulate(FleetSimulationSettings(3, "weighted-round-robin", weights=(2, 1, 1)), requests=4_000)
    assert result["by_replica"] == {"Server-1": 2_000, "Server-2": 1_000, "Server-3": 1_000}


def test_unbounded_hashing_routes_to_owner() -> None:
    result = simulate_requests(FleetSimulationSettings(5, load_factor=0), [0.0] * 1_000, [1.0] * 1_000)
    ring = Ring.build("default", range(1, 6))
    owners = [ring.owner(f"key-{n}") for n in range(1_000)]
    assert result["by_replica"] == {f"Server-{n}": owners.count(n) for n in range(1, 6)}


def test_bounded_load_caps_each_replica() -> None:
    batch = RequestBatch([0.0] * 1_000, ["popular"] * 1_000, [1.0] * 1_000)
    result = FleetSimulation(FleetSimulationSettings(5, load_factor=1.25)).run([batch]).to_json()
    assert max(result["by_replica"].values()) == 250  # ⌈1.25 × 1,000 / 5⌉


# -- replicas that join and leave -----------------------------------------------------------------------


def test_membership_change_moves_only_own_keys() -> None:
    changes = (
        MembershipChange(2.0, "leave", "Server-2"),
        MembershipChange(1.0, "join"),
        MembershipChange(3.0, "join"),
    )
    result = simulate(FleetSimulationSettings(4, changes=changes), requests=500)
    output = [(entry["kind"], entry["hostname"], entry["replicas"]) for entry in result["changes"]]
    assert output == [("join", "Server-5", 5), ("leave", "Server-2", 4), ("join", "Server-6", 5)]
    for change in result["changes"]:
        assert change["keys_moved_between_others"] == 0
        assert change["keys_moved"] == pytest.approx(0.2, abs=0.02)
    assert result["requests"] == 500


def test_removed_replica_drains() -> None:
    settings = FleetSimulationSettings(
        2, "round-robin", changes=(MembershipChange(1.0, "leave", "Server-1"),)
    )
    result = simulate_requests(settings, [0.0, 0.5, 1.0, 1.5], [4.0, 0.1, 0.1, 0.1])
    assert result["by_replica"] == {"Server-1": 1, "Server-2": 3}
    assert result["latency"]["max"] == pytest.approx(4.0)
    assert result["changes"][0]["keys_moved"] is None


def test_rejects_impossible_fleets() -> None:
    with pytest.raises(FleetSimulationError, match=r"'classic'.*56"):
        FleetSimulation(FleetSimulationSettings(57, ring="classic"))
    with pytest.raises(FleetSimulationError, match=" 2 s"):
        simulate_requests(
            FleetSimulationSettings(1, changes=(MembershipChange(1.0, "leave"),)), [0.0, 2.0], [1.0, 1.0]
        )
    with pytest.raises(FleetSimulationError, match="Server-9"):
        simulate_requests(
            FleetSimulationSettings(1, changes=(MembershipChange(1.0, "leave", "Server-9"),)),
            [0.0, 2.0],
            [1.0, 1.0],
        )


def test_seed_is_deterministic() -> None:
    def figures(seed: int) -> dict[str, Any]:
        result = simulate(FleetSimulationSettings(10, "power-of-two", seed=seed), requests=2_000)
        return {name: result[name] for name in ("latency", "in_flight", "by_replica")}

    assert figures(3) == figures(3)
    assert figures(3) != figures(4)


# -- requests -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text", ["fixed:0.3", "exponential:0.2", "uniform:0.1:0.5", "lognormal:0.1:0.5", "pareto:0.1:4"]
)
def test_service_time_means(text: str) -> None:
    service = ServiceTimeDistribution.parse(text)
    drawn = service.draw(np.random.default_rng(1), 100_000)
    assert float(drawn.mean()) == pytest.approx(service.mean, rel=0.02)
    assert float(drawn.min()) > 0


@pytest.mark.wording
@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("", "has none of the forms fixed:SECONDS, exponential:MEAN"),
        ("fixed", "has none of the forms"),
        ("normal:1", "has none of the forms"),
        ("fixed:1:2", "has none of the forms"),
        ("fixed:x", "needs numbers, as in fixed:SECONDS"),
        ("fixed:nan", "must be above 0"),
        ("exponential:-1", "must be above 0"),
        ("uniform:2:1", "the least service time is above the greatest"),
        ("pareto:1:1", "has no mean"),
        ("lognormal:1:9", "SIGMA must be at most 5"),
    ],
)
def test_rejects_invalid_distribution(text: str, sentence: str) -> None:
    with pytest.raises(ValueError, match=sentence):
        ServiceTimeDistribution.parse(text)


def test_zipf_key_shares() -> None:
    keys = KeyDistribution(100, exponent=1.0).draw(np.random.default_rng(1), 50_000)
    harmonic = sum(1 / rank for rank in range(1, 101))
    assert keys.count("1") / 50_000 == pytest.approx(1 / harmonic, rel=0.05)
    assert keys.count("10") / 50_000 == pytest.approx(1 / harmonic / 10, rel=0.15)
    assert set(keys) <= {str(rank) for rank in range(1, 101)}


def test_reads_trace(tmp_path: Path) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text("key,seconds,time\na,0.5,1\nb,0.25,1.5\nc,1,7\n")
    (batch,) = read_trace(trace, 100, EXPONENTIAL, KeyDistribution(), seed=1)
    assert batch == RequestBatch([1.0, 1.5, 7.0], ["a", "b", "c"], [0.5, 0.25, 1.0])
    (batch,) = read_trace(trace, 2, EXPONENTIAL, KeyDistribution(), seed=1)
    assert batch.times == [1.0, 1.5]
    trace.write_text("time\n0\n1\n")
    (batch,) = read_trace(trace, 100, EXPONENTIAL, KeyDistribution(), seed=1)
    assert (len(set(batch.keys)), min(batch.seconds) > 0) == (2, True)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("", "'time'"),
        ("key\na\n", "'time'"),
        ("time\n1\nx\n", "line 3.*'x'"),
        ("time,seconds\n1\n", "line 2.*columns"),
        ("time\n2\n1\n", "line 3.*time 1"),
        ("time\nnan\n", "line 2.*time nan"),
        ("time,seconds\n1,-1\n", "line 2.*time -1"),
    ],
)
def test_invalid_trace_error_names_line(tmp_path: Path, text: str, sentence: str) -> None:
    trace = tmp_path / "trace.csv"
    trace.write_text(text)
    with pytest.raises(CsvTableError, match=sentence):
        list(read_trace(trace, 100, EXPONENTIAL, KeyDistribution(), seed=1))


# -- the command --------------------------------------------------------------------------------------------


def command(*argv: str) -> Any:
    return CliRunner().invoke(commands, ["fleet-simulation", *argv])


def test_command_prints_text_and_json(tmp_path: Path) -> None:
    argv = ["--replicas", "5", "--requests", "1000", "--join", "1", "--leave", "2:Server-3"]
    output = command(*argv).stdout
    assert re.search("1,000.* 5 .*consistent-hash", output)
    assert re.search("2 s.*Server-3.* 5 ", output)
    report = json.loads(command(*argv, "--json").stdout)
    assert report["requests"] == sum(report["by_replica"].values()) == 1_000
    assert report["settings"]["policy"] == "consistent-hash"
    trace = tmp_path / "trace.csv"
    trace.write_text("time,seconds\n0,1\n10,1\n")
    report = json.loads(command("--trace", str(trace), "--json", "--policy", "random").stdout)
    assert (report["requests"], report["latency"]["max"]) == (2, pytest.approx(1.0))


def test_partitioned_run_matches_single_run() -> None:
    argv = ["--replicas", "10", "--requests", "20001", "--policy", "round-robin", "--json"]
    whole, parts, again = (json.loads(command(*argv, "--parts", parts).stdout) for parts in ("1", "2", "2"))
    assert parts["requests"] == sum(parts["by_replica"].values()) == 20_001
    assert parts["latency"] == again["latency"]
    for name, tolerance in (("rate", 0.03), ("seconds", 0.03), ("service_mean", 0.03)):
        assert parts[name] == pytest.approx(whole[name], rel=tolerance)
    assert parts["latency"]["mean"] == pytest.approx(whole["latency"]["mean"], rel=0.1)
    assert parts["in_flight"]["mean"] == pytest.approx(whole["in_flight"]["mean"], rel=0.1)


@pytest.mark.wording
@pytest.mark.parametrize(
    ("argv", "sentence"),
    [
        (["--replicas", "1001"], "the ring 'default' has room for 1,000 replicas"),
        (["--policy", "fastest"], "'fastest' is not one of"),
        (["--service", "fixed:x"], "needs numbers"),
        (["--load-factor", "0.5"], "it must be 0 (off) or at least 1"),
        (["--load-factor", "nan"], "it must be 0 (off) or at least 1"),
        (["--zipf", "1"], "--zipf needs --keys"),
        (["--join", "1:x"], "'1:x' is not SECONDS"),
        (["--leave", "soon"], "'soon' is not SECONDS or SECONDS:HOSTNAME"),
        (["--leave", "0:nobody"], "no replica nobody can leave"),
        (["--weights", "1,x"], "is not a list of numbers such as 3,1,1"),
        (["--weights", "0"], "weights are from 1"),
        (["--slow", "x"], "is not N or N:FACTOR"),
        (["--slow", "1:-1"], "FACTOR above 0"),
        (["--trace", "/nowhere"], "does not exist"),
        (["--parts", "2", "--join", "1"], "--parts does not go with --trace, --join and --leave"),
    ],
)
def test_rejects_invalid_options(argv: list[str], sentence: str) -> None:
    done = command(*argv)
    assert done.exit_code == 2
    assert sentence in " ".join(done.stderr.split())
