"""Load: benchmark any URL in a closed or open loop."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from statistics import median
from typing import Any

from matplotlib.figure import Figure

from analysis import plots, repeats
from analysis.context import ExperimentContext
from analysis.experiment_system import run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from analysis.load.record import PERCENTILES, percentile
from loadbalancer.net.fd_limit import raise_fd_limit

TITLE = "Load: closed loops and an open loop"

QUESTION = "What throughput and latency do clients get?"

DIRECT = ", without the load balancer"
"""Ends the label of a row whose clients connect to the replicas themselves."""

CLOSED_LOOP_CLIENTS, OPEN_RATE = (100, 1_000), 500.0

ALL_AT_ONCE_TIMEOUT = 120.0
"""If all requests are sent at once, the last one waits for the whole run."""


async def measure(
    context: ExperimentContext,
    target: LoadTarget,
    load: LoadProfile,
    label: str,
    servers: Sequence[LoadTarget] = (),
) -> dict[str, Any]:
    """Run one load profile and return its measurements.

    Args:
        label: Names the run in plots and tables.
        servers: Where to connect in place of the target, as in `run_load`.
    """
    with context.progress_bar(label, load.requests) as bar:
        record = await run_load(target, load, progress=bar.set_progress, servers=servers)
    ordered = record.latencies()
    curve = [[p, percentile(ordered, p)] for p in (*range(1, 100), 99.5, 99.9)] if ordered else []
    return {
        "label": label,
        "load": asdict(load),
        **record.summarize(),
        "curve": curve,
        "timeline": record.count_over_time(max(record.duration / 50, 0.05)),
    }


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure three sample replicas several times, with and without the load balancer."""
    runs = [await _measure_profiles(context, seed) for seed in repeats.list_seeds(context)]

    # The plots show only the first run.
    for later_run in runs[1:]:
        for measurement in later_run:
            del measurement["curve"], measurement["timeline"]

    return {"url": "/home, three sample replicas", "runs": repeats.merge_runs(runs)}


async def _measure_profiles(context: ExperimentContext, seed: int) -> list[dict[str, Any]]:
    """Measure new replicas in closed loops, in an open loop, and with all requests at once."""
    requests = context.requests
    few, many = (
        LoadProfile(requests, clients, warm_up=requests // 10, seed=seed) for clients in CLOSED_LOOP_CLIENTS
    )
    steady = LoadProfile(requests // 2, 1_000, OPEN_RATE, warm_up=requests // 20, seed=seed)
    at_once = LoadProfile(requests, requests, timeout=ALL_AT_ONCE_TIMEOUT, together=True)
    few_label, steady_label = (
        f"closed loop, {few.concurrency:,} clients",
        f"open loop, {OPEN_RATE:g} requests/s",
    )

    raise_fd_limit()
    async with run_system(context.backend, 3) as system:
        target = LoadTarget.parse(system.url("/home"))
        replicas = [LoadTarget.parse(f"http://{row['address']}/home") for row in await system.replicas()]
        measurements = [
            await measure(context, target, few, few_label + DIRECT, replicas),
            await measure(context, target, few, few_label),
            await measure(context, target, many, f"closed loop, {many.concurrency:,} clients"),
            await measure(context, target, steady, steady_label + DIRECT, replicas),
            await measure(context, target, steady, steady_label),
            await measure(context, target, at_once, f"all {requests:,} in flight"),
        ]
        await system.warn_about_outages(context, "load")
    return measurements


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot latency by percentile, and throughput over time."""
    figure, (left, right) = plots.create_panels(1, 2, result["url"])
    for measurement in result["runs"]:
        left.plot(
            [p for p, _ in measurement["curve"]],
            [seconds * 1000 for _, seconds in measurement["curve"]],
            label=measurement["label"],
        )
        times = [bucket["at"] for bucket in measurement["timeline"]]
        step = times[1] - times[0] if len(times) > 1 else 1.0
        right.plot(
            times,
            [bucket["answered"] / step for bucket in measurement["timeline"]],
            label=measurement["label"],
        )
    plots.use_log_scale(left)
    left.set_xlabel("percentile")
    left.set_title("Latency, ms")
    figure.legend(*left.get_legend_handles_labels(), fontsize=8, loc="outside lower center", ncols=2)
    right.set_xlabel("seconds")
    right.set_ylim(bottom=0)
    right.set_title("Responses per second")
    return {"load": figure}


def format_result(result: dict[str, Any]) -> str:
    head = " | ".join(f"p{p:g}" for p in PERCENTILES)
    introduction = f"Target: {result['url']}. Latency is in ms. In an open loop, latency begins at the scheduled start of a request."
    if len(repeats.list_runs(result["runs"][0])) > 1:
        introduction += f" {repeats.describe_runs(result['runs'][0])} The counts are totals, and the plots show the first run."

    lines = [
        introduction,
        "",
        f"| | requests | requests/s | failed | {head} | max | by replica |",
        "|---" * (6 + len(PERCENTILES)) + "|",
        *(_format_row(measurement) for measurement in result["runs"]),
    ]
    if any(measurement["label"].endswith(DIRECT) for measurement in result["runs"]):
        lines += [
            "",
            "Without the load balancer, the same client divides its connections among the same replicas. They then have "
            "the load balancer's share of the cores too.",
        ]

    for measurement in result["runs"]:
        if measurement["load"].get("together"):
            lines += ["", _explain_all_at_once(measurement)]
        for kind, count in _add_counts(measurement, "errors").items():
            lines += ["", f"Failed in *{measurement['label']}*: {count:,} × {kind}"]
    return "\n".join(lines)


def _format_row(measurement: dict[str, Any]) -> str:
    runs = repeats.list_runs(measurement)
    counts = ", ".join(f"{count:,}" for _, count in sorted(_add_counts(measurement, "replicas").items()))
    cells = [
        measurement["label"],
        f"{sum(run['requests'] for run in runs):,}",
        repeats.format_range(repeats.list_values(measurement, "rate"), ",.0f"),
        f"{sum(run['failed'] for run in runs):,}",
        *(_format_ms(_compute_percentile(measurement, p)) for p in PERCENTILES),
        _format_ms(_median_latency([run["max"] for run in runs])),
        counts or "—",
    ]
    return f"| {' | '.join(cells)} |"


def _explain_all_at_once(measurement: dict[str, Any]) -> str:
    return (
        f"In the row *{measurement['label']}*, all connections are opened first, and then all requests are sent at once. "
        "Its latency is the time in the queue: the median request waits for half of the others, which takes "
        f"{measurement['requests'] / 2 / repeats.compute_median(measurement, 'rate'):.1f} s at that row's throughput. For the same reason, "
        "more clients in a closed loop add latency, but no throughput, once the cores are busy."
    )


def format_conclusion(result: dict[str, Any]) -> str:
    runs = [run for measurement in result["runs"] for run in repeats.list_runs(measurement)]
    requests, failed = (sum(run[key] for run in runs) for key in ("requests", "failed"))
    if failed == requests:
        return f"All {requests:,} requests failed."

    by_label = {measurement["label"]: measurement for measurement in result["runs"]}
    sentences = [
        _compare_with_direct(measurement, by_label[label + DIRECT])
        for label, measurement in by_label.items()
        if label + DIRECT in by_label
    ]
    if not sentences:
        first = result["runs"][0]
        sentences.append(
            f"Throughput was {repeats.compute_median(first, 'rate'):,.0f} requests per second ({first['label']}), with a median "
            f"latency of {_format_ms(_compute_percentile(first, 50))} ms."
        )
    return " ".join([*sentences, f"Of {requests:,} requests, {failed:,} failed."])


def _compare_with_direct(proxied: dict[str, Any], direct: dict[str, Any]) -> str:
    """Compare the latency of an open loop, or the throughput of a closed one, with that of the replicas alone."""
    if proxied["load"]["rate"]:
        through, alone = (
            _format_ms(_compute_percentile(measurement, 50)) for measurement in (proxied, direct)
        )
        return f"At {proxied['load']['rate']:g} requests per second, the median latency is {through} ms with it, and {alone} ms without."

    through, alone = (
        f"{repeats.compute_median(measurement, 'rate'):,.0f}" for measurement in (proxied, direct)
    )
    overlap = ", but the runs overlap" if repeats.ranges_overlap(proxied, direct, "rate") else ""
    return f"The sample replicas serve {through} requests per second through the load balancer, and {alone} without it{overlap}."


def _add_counts(measurement: dict[str, Any], name: str) -> Counter[str]:
    total: Counter[str] = Counter()
    for run in repeats.list_runs(measurement):
        total.update(run[name])
    return total


def _compute_percentile(measurement: dict[str, Any], percent: float) -> float | None:
    return _median_latency([run["percentiles"][f"{percent:g}"] for run in repeats.list_runs(measurement)])


def _median_latency(latencies: Sequence[float | None]) -> float | None:
    """Return the median over some runs. A run without a successful request has no latency."""
    known = [seconds for seconds in latencies if seconds is not None]
    return median(known) if known else None


def _format_ms(seconds: float | None) -> str:
    return "—" if seconds is None else f"{seconds * 1000:,.1f}"
