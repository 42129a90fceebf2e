"""Cache affinity: the measured and predicted hit ratio by policy and number of nodes.

Clients of `bookings` read the same 50 bookings at random, and each node has an LRU cache of 20 entries. With
`--hash-on path`, all reads of a booking go to one node, so the caches add up. With round robin, every node
caches its own copies of the same bookings.
"""

import asyncio
import random
import tempfile
import uuid
from typing import Any

import aiohttp
from matplotlib.figure import Figure

from analysis import plots, repeats
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentError, ExperimentSystem, run_system
from analysis.repeats import Difference
from loadbalancer.routing.policies import MIN_CLIENT_KEY_BOUND

TITLE = "Caches: hits by policy and number of nodes"

BOOKINGS = 50
CLIENTS = 10
READS = 60
"""Reads per client."""

CACHE_ENTRIES = 20
"""The number of entries in each node's LRU cache."""

MAX_THINK_SECONDS = 0.15
"""The longest time that a client waits between two reads."""

HASHED, UNBOUNDED = "hash on path", "hash on path, without bounds"

POLICIES = {
    HASHED: ("--hash-on", "path"),
    UNBOUNDED: ("--hash-on", "path", "--load-factor", "0"),
    "round robin": ("--policy", "round-robin"),
    "random": ("--policy", "random"),
    "one node with weight 4": ("--policy", "weighted-round-robin", "--weights", "Server-1=4"),
}


def predict_hit_ratio(bookings: float, reads: float, entries: int) -> float:
    """Return the expected hit ratio of one initially empty LRU cache of size `entries`.

    The node serves `reads` uniformly random reads of `bookings` distinct bookings. Each read hits with a
    probability equal to the fraction of those bookings that is cached.
    """
    hits, known = 0.0, 0.0
    for _ in range(round(reads)):
        share = min(known, entries) / bookings
        hits += share
        known += 1 - known / bookings
    return hits / max(1, round(reads))


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure the cache hit ratio for each combination of policy and node count."""
    nodes = (2,) if context.quick else (2, 5)
    policies = (HASHED,) if context.quick else tuple(POLICIES)

    runs = []
    for seed in repeats.list_seeds(context):
        cases = []
        with context.progress_bar("cache", len(nodes) * len(policies)) as bar:
            for policy in policies:
                for count in nodes:
                    cases.append(await _measure_case(policy, count, seed))
                    bar.set_progress(len(cases))
        runs.append(cases)

    return {
        "bookings": BOOKINGS,
        "clients": CLIENTS,
        "reads": READS,
        "entries": CACHE_ENTRIES,
        "cases": repeats.merge_runs(runs),
    }


async def _measure_case(policy: str, nodes: int, seed: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder:
        environment = {
            "SERVICE": "bookings",
            "DATABASE_URL": f"sqlite:///{folder}/bookings.sqlite3",
            "REQUEST_LOG": "off",
        }
        async with run_system("process", nodes, POLICIES[policy], environment) as system:
            paths = await _book(system)
            rng = random.Random(seed)
            seen = await asyncio.gather(
                *(_run_client(system, paths, random.Random(rng.random())) for _ in range(CLIENTS))
            )
    hits = sum(seen)
    share = nodes if policy in (HASHED, UNBOUNDED) else 1
    expected = predict_hit_ratio(BOOKINGS / share, CLIENTS * READS / nodes, CACHE_ENTRIES)
    return {
        "policy": policy,
        "nodes": nodes,
        "ratio": hits / (CLIENTS * READS),
        "predicted": expected,
    }


async def _book(system: ExperimentSystem) -> list[str]:
    offer = {"title": "Flight", "capacity": BOOKINGS, "price": 99}
    async with system.session.put(system.url("/offers/f1"), json=offer) as response:
        if response.status != 201:
            raise ExperimentError(f"cannot create the offer: {await response.text()}")
    body = {"offer": "f1", "seats": 1, "customer": {"name": "Ada", "email": "ada@x.org"}}
    paths = []
    for _ in range(BOOKINGS):
        key = {"Idempotency-Key": uuid.uuid4().hex}
        async with system.session.post(system.url("/bookings"), json=body, headers=key) as response:
            paths.append(response.headers["Location"])
    return paths


async def _run_client(system: ExperimentSystem, paths: list[str], rng: random.Random) -> int:
    """Run one client that reads random bookings over its own connection. Return its number of cache hits."""
    hits = 0
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=None)) as session:
        async with session.get(system.url("/")) as response:
            await response.read()
        for _ in range(READS):
            async with session.get(system.url(rng.choice(paths))) as response:
                if response.status != 200:
                    raise ExperimentError(
                        f"a read failed with status {response.status}: {await response.text()}"
                    )
                await response.read()
                hits += response.headers["X-Cache"] == "hit"
            await asyncio.sleep(rng.uniform(0, MAX_THINK_SECONDS))
    return hits


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the hit ratio of each policy as bars, grouped by the number of nodes, with a mark at the prediction."""
    figure, (axes,) = plots.create_panels(1, 1, "Cache hit ratio by policy and number of nodes", height=3.6)
    policies = list(dict.fromkeys(case["policy"] for case in result["cases"]))
    sizes = sorted({case["nodes"] for case in result["cases"]})
    width, handles = 0.8 / len(policies), []
    for number, policy in enumerate(policies):
        rows = [case for case in result["cases"] if case["policy"] == policy]
        positions = [sizes.index(row["nodes"]) - 0.4 + width * (number + 0.5) for row in rows]
        ratios = [repeats.compute_median(row, "ratio") for row in rows]
        bars = axes.bar(positions, ratios, width=0.9 * width, label=policy)
        axes.bar_label(bars, fmt="{:.2f}", label_type="center", color="white", fontsize=9)
        (marks,) = axes.plot(
            positions, [row["predicted"] for row in rows], "kD", markersize=4, label="predicted"
        )
        handles.append(bars)
    axes.set_xticks(range(len(sizes)), [str(size) for size in sizes])
    axes.grid(axis="x", visible=False)
    axes.set_ylim(0, 1)
    axes.set_xlabel("nodes")
    axes.set_ylabel("hit ratio")
    figure.legend(handles=[*handles, marks], fontsize=8, loc="outside lower center", ncols=3)
    return {"cache": figure}


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"{result['clients']} clients of `bookings` read {result['reads']} times each, one of {result['bookings']} bookings at random. "
        f"Every node starts with an empty cache of {result['entries']} entries. {repeats.describe_runs(result['cases'][0])}",
        "",
        "| policy | nodes | hits | predicted |",
        "|---|---|---|---|",
    ]
    for case in result["cases"]:
        hits = repeats.format_range(repeats.list_values(case, "ratio"), ".2f")
        lines.append(f"| {case['policy']} | {case['nodes']} | {hits} | {case['predicted']:.2f} |")

    explanation = (
        "With hashing on the path, each node caches only its share of the bookings, so the caches add up. With round "
        "robin, every node caches the same bookings, and each has to warm up. Bounded loads send a read to another node "
        f"only if its own has {MIN_CLIENT_KEY_BOUND} in flight. The prediction assumes LRU caches, "
        "equally likely reads and equal shares. It ignores that a node stops using an entry that it has not revalidated for "
        "0.8 s, which can happen on a busy machine."
    )
    return "\n".join([*lines, "", explanation])


def format_conclusion(result: dict[str, Any]) -> str:
    nodes = max(case["nodes"] for case in result["cases"])
    ratios = [
        f"{repeats.compute_median(case, 'ratio'):.0%} for *{case['policy']}*"
        for case in result["cases"]
        if case["nodes"] == nodes and case["policy"] in (HASHED, "round robin")
    ]
    error = max(abs(repeats.compute_median(case, "ratio") - case["predicted"]) for case in result["cases"])
    conclusion = (
        f"With {nodes} nodes, the hit ratio is {' against '.join(ratios)}. Every median is within "
        f"{error * 100:.1f} percentage points of its prediction."
    )
    return " ".join([conclusion, *_compare_bounds(result["cases"], nodes)])


def _compare_bounds(cases: list[dict[str, Any]], nodes: int) -> list[str]:
    """Return a sentence on the effect of bounded loads, or none if the result lacks one of the two cases."""
    by_policy = {case["policy"]: case for case in cases if case["nodes"] == nodes}
    if UNBOUNDED not in by_policy:
        return []

    bounded, unbounded = by_policy[HASHED], by_policy[UNBOUNDED]
    difference = repeats.compare_cases(bounded, unbounded, "ratio")
    if difference is Difference.UNKNOWN:
        return ["A single run does not show whether bounded loads cost hits."]
    if difference is Difference.NOISE:
        return [f"With {nodes} nodes, the runs with and without bounded loads overlap."]

    points = abs(repeats.compute_median(bounded, "ratio") - repeats.compute_median(unbounded, "ratio")) * 100
    return [
        f"With {nodes} nodes, the ratio is {points:.1f} points {difference.value} with bounded loads than without."
    ]
