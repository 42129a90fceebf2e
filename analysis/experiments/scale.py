"""Scale: the duration of `/add` and `/rm`, and the cost of rings and policies, as the number of replicas grows."""

import shutil
import subprocess
import time
from collections.abc import Callable
from random import Random
from typing import Any

from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from analysis import plots, repeats
from analysis.context import Backend, ExperimentContext
from analysis.experiment_system import run_system
from analysis.experiments import POLICIES
from loadbalancer.routing.placement import WIDTH
from loadbalancer.routing.policies import make_policy
from loadbalancer.routing.ring import PRESETS, Ring, capacity
from loadbalancer.routing.upstream import Upstream

TITLE = "Scale: duration of changes, and cost of a pick"

STEPS = (1, 5, 10)
"""The numbers of replicas to add and remove at once."""

SIZES: tuple[int, ...] = (3, 10, 30, 100, 1_000, 10_000)

LOOKUPS = 20_000
"""The number of times that a policy picks a replica in each measurement."""


def is_engine_available() -> bool:
    """Return whether a Docker Engine is running and has the sample replica's image."""
    if shutil.which("docker") is None:
        return False
    image = ["docker", "image", "inspect", "loadbalancer-server:latest"]
    try:
        return subprocess.run(image, capture_output=True, timeout=20).returncode == 0
    except subprocess.TimeoutExpired:
        return False


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Time `/add` and `/rm` on a real fleet, then time rings and policies in isolation."""
    backends: list[Backend] = ["process"]
    if context.backend == "docker" or (is_engine_available() and not context.quick):
        backends.append("docker")

    change_runs, pick_runs = [], []
    for _ in repeats.list_seeds(context):
        change_runs.append([row for backend in backends for row in await _measure_changes(context, backend)])
        pick_runs.append(_measure_picks(context))

    return {
        "changes": repeats.merge_runs(change_runs),
        "picks": repeats.merge_runs(pick_runs),
        "docker": "docker" in backends,
    }


def _measure_picks(context: ExperimentContext) -> list[dict[str, Any]]:
    """Time the rings and the policies for increasing numbers of replicas."""
    sizes = SIZES[:3] if context.quick else SIZES
    rows = []
    with context.progress_bar("rings and policies", len(sizes)) as bar:
        for done, size in enumerate(sizes, 1):
            rows += _measure_rings(size) + _measure_policies(size)
            bar.set_progress(done)
    return rows


async def _measure_changes(context: ExperimentContext, backend: Backend) -> list[dict[str, Any]]:
    """Time `/add` and `/rm` for increasing numbers of replicas."""
    steps = (1, 2) if context.quick else STEPS
    rows = []
    async with run_system(backend, 1) as system:
        with context.progress_bar(f"/add and /rm ({backend})", len(steps)) as bar:
            for done, n in enumerate(steps, 1):
                body = {"n": n, "hostnames": [f"extra-{number}" for number in range(n)]}
                added = await system.change_replicas("POST", "/add", body)
                removed = await system.change_replicas("DELETE", "/rm", body)
                rows.append({"backend": backend, "n": n, "add": added, "rm": removed})
                bar.set_progress(done)
    return rows


def _measure_rings(size: int) -> list[dict[str, Any]]:
    """Time lookups, builds and member removal for each hash ring preset that can hold `size` replicas.

    For the `default` ring, also time a lookup with bounded loads.
    """
    upstreams = _make_upstreams(size)
    keys = [str(number) for number in range(LOOKUPS)]
    rows: list[dict[str, Any]] = []
    for name in PRESETS:
        if size > capacity(name):
            continue
        build = _best_seconds(lambda name=name: Ring.build(name, range(1, size + 1)))  # type: ignore[misc]
        ring = Ring.build(name, range(1, size + 1))
        leave = _best_seconds(lambda ring=ring: ring.changed_to(range(2, size + 1))) if size > 1 else None  # type: ignore[misc]
        pick = _seconds_per_pick(keys, ring.owner)
        rows.append({"name": f"ring {name}", "size": size, "build": build, "change": leave, "pick": pick})
        if name == "default":
            hashing = make_policy("consistent-hash", upstreams, ring=ring, load_factor=1.25, rng=Random(1))
            for upstream in upstreams:
                upstream.add_in_flight(2)
            rows.append(
                {
                    "name": "consistent-hash, bounded",
                    "size": size,
                    "pick": _seconds_per_pick(keys, hashing.pick),
                }
            )
    return rows


def _measure_policies(size: int) -> list[dict[str, Any]]:
    """Time how long each policy without a hash ring takes to pick one of `size` replicas."""
    upstreams = _make_upstreams(size)
    empty = Ring.build("default", ())
    keys = [str(number) for number in range(max(LOOKUPS * 10 // max(size, 10), 50))]
    rows = []
    for policy in POLICIES:
        chooser = make_policy(policy, upstreams, ring=empty, load_factor=0, rng=Random(1))
        rows.append({"name": policy, "size": size, "pick": _seconds_per_pick(keys, chooser.pick)})
    return rows


def _make_upstreams(size: int) -> list[Upstream]:
    return [Upstream(f"Server-{n}", n, "127.0.0.1", n) for n in range(1, size + 1)]


def _best_seconds(work: Callable[[], object]) -> float:
    """Return the duration of the fastest of three runs."""
    times = []
    for _ in range(3):
        started_at = time.perf_counter()
        work()
        times.append(time.perf_counter() - started_at)
    return min(times)


def _seconds_per_pick(keys: list[str], pick: Callable[[str], object]) -> float:
    """Return the mean time that a policy takes to pick a replica, over all keys."""

    def pick_all() -> None:
        for key in keys:
            pick(key)

    return _best_seconds(pick_all) / len(keys)


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the duration of `/add` and `/rm`, and the time that each policy takes to pick a replica."""
    figure, axes = plots.create_panels(
        2, 2, "Scale: changes to the fleet, and the cost of a pick", height=3.2
    )
    longest = max(
        repeats.compute_median(row, change) for row in result["changes"] for change in ("add", "rm")
    )
    for axis, change in zip(axes, ("add", "rm"), strict=False):
        for backend in dict.fromkeys(row["backend"] for row in result["changes"]):
            rows = [row for row in result["changes"] if row["backend"] == backend]
            seconds = [repeats.compute_median(row, change) for row in rows]
            axis.plot([row["n"] for row in rows], seconds, marker=".", label=backend)
        axis.set_title(f"Duration of /{change}, s")
        axis.set_xlabel("replicas in the request")
        axis.xaxis.set_major_locator(MaxNLocator(integer=True, steps=[1, 2, 5, 10]))
        axis.set_ylim(0, 1.05 * longest)
        axis.legend(fontsize=8, loc="upper left")

    hashing, others = axes[2:]
    others.sharex(hashing)
    others.sharey(hashing)
    for name in dict.fromkeys(row["name"] for row in result["picks"]):
        rows = [row for row in result["picks"] if row["name"] == name]
        axis = others if name in POLICIES else hashing
        microseconds = [repeats.compute_median(row, "pick") * 1e6 for row in rows]
        axis.plot([row["size"] for row in rows], microseconds, marker=".", label=name)
    for axis, title in ((hashing, "hash rings"), (others, "other policies")):
        axis.set_xscale("log")
        axis.xaxis.set_major_formatter("{x:,g}")
        plots.use_log_scale(axis)
        axis.set_title(f"µs per pick: {title}")
        axis.set_xlabel("replicas")
        axis.legend(fontsize=8, loc="upper center", bbox_to_anchor=(0.5, -0.25), ncols=2)
    return {"scale": figure}


def format_result(result: dict[str, Any]) -> str:
    return "\n".join([*_format_changes(result), "", *_format_picks(result), "", *_format_rings(result)])


def format_conclusion(result: dict[str, Any]) -> str:
    largest = {row["backend"]: row for row in result["changes"]}
    durations = [
        f"{repeats.compute_median(row, 'add'):.1f} s for {row['n']} {'containers' if backend == 'docker' else 'processes'}"
        for backend, row in largest.items()
    ]

    # A single replica leaves nothing to choose.
    default = [
        row for row in result["picks"] if row["name"] == "consistent-hash, bounded" and row["size"] > 1
    ]
    picks = [
        f"{repeats.format_range([value * 1e6 for value in repeats.list_values(row, 'pick')], '.2f')} µs among {row['size']:,}"
        for row in (default[0], default[-1])
    ]
    noise = repeats.describe_difference(repeats.compare_cases(default[-1], default[0], "pick"))
    return f"`/add` takes {' and '.join(durations)}. The default policy picks a replica in {', and in '.join(picks)}. {noise}"


def _format_changes(result: dict[str, Any]) -> list[str]:
    backends = list(dict.fromkeys(row["backend"] for row in result["changes"]))
    by_size: dict[int, dict[str, dict[str, Any]]] = {}
    for row in result["changes"]:
        by_size.setdefault(row["n"], {})[row["backend"]] = row
    lines = [
        "Seconds that `/add` and `/rm` take for n replicas. Each new replica starts an interpreter, and all of them "
        f"share the cores. {repeats.describe_runs(result['changes'][0])}"
        + (
            ""
            if result["docker"]
            else " Containers were not timed, because no Docker Engine with the sample image was available."
        ),
        "",
        "| n | " + " | ".join(f"/add, {backend}, s | /rm, {backend}, s" for backend in backends) + " |",
        "|---" * (1 + 2 * len(backends)) + "|",
    ]
    for n, rows in by_size.items():
        if len(rows) < len(backends):
            continue
        cells = [
            repeats.format_range(repeats.list_values(rows[backend], change), ".2f")
            for backend in backends
            for change in ("add", "rm")
        ]
        lines.append(f"| {n} | {' | '.join(cells)} |")
    return lines


def _format_picks(result: dict[str, Any]) -> list[str]:
    lines = [
        "µs that one pick takes on one core with N replicas. A dash means that the ring cannot hold that many. "
        + _describe_growth(result["picks"]),
        "",
        *_format_table_header(_sizes(result["picks"])),
    ]
    for name in dict.fromkeys(row["name"] for row in result["picks"]):
        picks = {
            row["size"]: repeats.compute_median(row, "pick") for row in result["picks"] if row["name"] == name
        }
        cells = [f"{picks[size] * 1e6:,.2f}" if size in picks else "—" for size in _sizes(result["picks"])]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return lines


def _describe_growth(picks: list[dict[str, Any]]) -> str:
    """Return a sentence on the row whose time grows most from its smallest to its largest N."""
    smallest = {row["name"]: row for row in reversed(picks)}
    largest = {row["name"]: row for row in picks}
    growth = {
        name: repeats.compute_median(row, "pick") / repeats.compute_median(smallest[name], "pick")
        for name, row in largest.items()
    }

    name = max(growth, key=growth.__getitem__)
    first, last = smallest[name], largest[name]
    return (
        f"The row that grows most is *{name}*: {last['size'] / first['size']:,.0f} times as many replicas take "
        f"{growth[name]:.1f} times as long. {repeats.describe_difference(repeats.compare_cases(last, first, 'pick'))}"
    )


def _format_rings(result: dict[str, Any]) -> list[str]:
    rings = [row for row in result["picks"] if "build" in row]
    lines = [
        "Milliseconds to build a ring of N replicas, and, after the comma, to remove one of them. With up to "
        f"{WIDTH} replicas, the ring `default` computes its slots on demand, which these times leave out.",
        "",
        *_format_table_header(_sizes(rings)),
    ]
    for name in dict.fromkeys(row["name"] for row in rings):
        by_size = {row["size"]: row for row in rings if row["name"] == name}
        cells = [_format_ring_cell(by_size.get(size)) for size in _sizes(rings)]
        lines.append(f"| {name.removeprefix('ring ')} | {' | '.join(cells)} |")
    return lines


def _format_ring_cell(row: dict[str, Any] | None) -> str:
    if row is None:
        return "—"
    change = "—" if row["change"] is None else f"{repeats.compute_median(row, 'change') * 1e3:.1f}"
    return f"{repeats.compute_median(row, 'build') * 1e3:.1f}, {change}"


def _sizes(rows: list[dict[str, Any]]) -> list[int]:
    return sorted({row["size"] for row in rows})


def _format_table_header(sizes: list[int]) -> list[str]:
    return ["| | " + " | ".join(f"N = {size:,}" for size in sizes) + " |", "|---" * (1 + len(sizes)) + "|"]
