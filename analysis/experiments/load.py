"""Load: benchmark any URL in a closed or open loop."""

from dataclasses import asdict
from typing import Any

from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.experiment_system import run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load
from analysis.load.record import PERCENTILES, percentile
from loadbalancer.net.fd_limit import raise_fd_limit

TITLE = "Load: closed loops and an open loop"

CLOSED_LOOP_CLIENTS, OPEN_RATE = (100, 1_000), 500.0

ALL_AT_ONCE_TIMEOUT = 120.0
"""If all requests are sent at once, the last one waits for the whole run."""


async def measure(
    context: ExperimentContext, target: LoadTarget, load: LoadProfile, label: str
) -> dict[str, Any]:
    """Run one load profile and return its measurements. `label` names the run in plots and tables."""
    with context.progress_bar(label, load.requests) as bar:
        record = await run_load(target, load, progress=bar.set_progress)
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
    """Measure three sample replicas in closed loops, in an open loop, and with all requests at once."""
    async with run_system(context.backend, 3) as system:
        target = LoadTarget.parse(system.url("/home"))
        runs = [
            await measure(
                context,
                target,
                LoadProfile(context.requests, clients, warm_up=context.requests // 10, seed=context.seed),
                f"closed loop, {clients:,} clients",
            )
            for clients in CLOSED_LOOP_CLIENTS
        ]
        load = LoadProfile(
            context.requests // 2, 1_000, OPEN_RATE, warm_up=context.requests // 20, seed=context.seed
        )
        runs.append(await measure(context, target, load, f"open loop, {OPEN_RATE:g} requests/s"))
        raise_fd_limit()
        load = LoadProfile(context.requests, context.requests, timeout=ALL_AT_ONCE_TIMEOUT, together=True)
        runs.append(await measure(context, target, load, f"all {context.requests:,} in flight"))
        await system.warn_about_outages(context, "load")
    return {"url": "/home, three sample replicas", "runs": runs}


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
    lines = [
        f"Target: {result['url']}. Latency is in ms. In an open loop, latency begins at the scheduled start of a request.",
        "",
        f"| | requests | requests/s | failed | {head} | max | by replica |",
        "|---" * (6 + len(PERCENTILES)) + "|",
    ]
    for measurement in result["runs"]:
        cells = [_format_ms(measurement["percentiles"][f"{p:g}"]) for p in PERCENTILES]
        counts = ", ".join(f"{count:,}" for _, count in sorted(measurement["replicas"].items())) or "—"
        lines.append(
            f"| {measurement['label']} | {measurement['requests']:,} | {measurement['rate']:,.0f} | {measurement['failed']:,} "
            f"| {' | '.join(cells)} | {_format_ms(measurement['max'])} | {counts} |"
        )
    for measurement in result["runs"]:
        if measurement["load"].get("together"):
            lines += [
                "",
                f"In the row *{measurement['label']}*, each request has its own connection. All connections "
                "are opened first, and then all requests are sent at once.",
            ]
        for kind, count in measurement["errors"].items():
            lines += ["", f"Failed in *{measurement['label']}*: {count:,} × {kind}"]
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    requests, failed = (sum(run[key] for run in result["runs"]) for key in ("requests", "failed"))
    if failed == requests:
        return f"All {requests:,} requests failed."
    fastest = max(result["runs"], key=lambda run: run["rate"])
    return (
        f"Throughput reached {fastest['rate']:,.0f} requests per second ({fastest['label']}) with a median latency of "
        f"{_format_ms(fastest['percentiles']['50'])} ms, and {failed:,} of {requests:,} requests failed."
    )


def _format_ms(seconds: float | None) -> str:
    return "—" if seconds is None else f"{seconds * 1000:,.1f}"
