"""Heartbeats: freeze a replica, and measure how long its detection and its replacement take.

The backend reports a killed replica at once, as in A-3. A frozen process keeps its port open, so only missed
heartbeats reveal it.
"""

import asyncio
import os
import random
import shlex
import signal
import sys
import time
from contextlib import aclosing, suppress
from statistics import median
from typing import Any

from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentError, ExperimentSystem, read_events, run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load

TITLE = "Heartbeats: a replica hangs"

REPLICAS = 5
"""Each replica is frozen only once, because repeated failures delay its replacement."""

RATE = 50.0
"""Requests per second."""

CASES = ((1.0, 3), (0.5, 2))
"""The heartbeat's interval and timeout in seconds, and `--max-fail-count`. The first case is the default."""

RECOVERY_TIMEOUT_SECONDS = 60.0


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Freeze one replica after another with each heartbeat setting. The replicas are always processes."""
    cases = CASES[-1:] if context.quick else CASES
    return {"cases": [await _measure_case(context, interval, misses) for interval, misses in cases]}


async def _measure_case(context: ExperimentContext, interval: float, misses: int) -> dict[str, Any]:
    options = (
        *("--command", shlex.join([sys.executable, "-m", "analysis.slow_replica"])),
        *("--heartbeat-interval", str(interval), "--heartbeat-timeout", str(interval)),
        *("--max-fail-count", str(misses)),
    )
    rng = random.Random(context.seed)
    # The load lasts until the latest expected detection.
    load = LoadProfile(round(RATE * interval * (misses + 3)), concurrency=500, rate=RATE, seed=context.seed)
    count = 1 if context.quick else REPLICAS
    runs = []
    async with run_system("process", REPLICAS, options) as system:
        target = LoadTarget.parse(system.url("/home"))
        with context.progress_bar(f"a heartbeat every {interval:g} s", count) as bar:
            for index in range(count):
                # The delay puts the hang at a random point between two heartbeats.
                freezing = _freeze(system, index, delay=rng.uniform(0, interval))
                times, record = await asyncio.gather(freezing, run_load(target, load))
                summary = record.summarize()
                runs.append(times | {name: summary[name] for name in ("requests", "failed", "max")})
                bar.set_progress(index + 1)
    return {"interval": interval, "misses": misses, "runs": runs}


async def _freeze(system: ExperimentSystem, index: int, delay: float) -> dict[str, float]:
    """Freeze a replica after `delay` seconds. Return the seconds from then until its detection and replacement.

    Raises:
        ExperimentError: The replica was not replaced.
    """
    await asyncio.sleep(delay)
    victim = (await system.replicas())[index]
    seen: dict[str, float] = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(RECOVERY_TIMEOUT_SECONDS), aclosing(read_events(system)) as events:
            await anext(events)  # The initial state shows that the stream is open.
            frozen_at = time.perf_counter()
            os.kill(int(victim["id"]), signal.SIGSTOP)
            async for at, event in events:
                if event.get("replica") == victim["hostname"]:
                    seen.setdefault(event["event"], at - frozen_at)
                if "down" in seen and "up" in seen:
                    return {"detected": seen["down"], "replaced": seen["up"]}
    raise ExperimentError(
        f"{victim['hostname']} was not replaced within {RECOVERY_TIMEOUT_SECONDS:g} s; check whether the machine is overloaded"
    )


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the times of each run, and the range in which the settings predict the detection."""
    cases = result["cases"]
    figure, axes = plots.create_panels(1, len(cases), "A replica hangs under load", height=2.8)
    latest = max(row["replaced"] for case in cases for row in case["runs"])
    for axis, case in zip(axes, cases, strict=True):
        numbers = range(1, len(case["runs"]) + 1)
        axis.axhspan(*_predict_detection(case), color="C0", alpha=0.15, label="predicted detection")
        for name, style in (("detected", "C0o"), ("replaced", "C2^")):
            axis.plot(numbers, [row[name] for row in case["runs"]], style, label=name)
        axis.set_title(f"{case['misses']} misses, {case['interval']:g} s apart")
        axis.set_xticks(numbers)
        axis.set_xlabel("run")
        axis.set_ylabel("seconds after the hang")
        axis.set_ylim(0, 1.15 * latest)
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, fontsize=8)
    return {"hang": figure}


def _predict_detection(case: dict[str, Any]) -> tuple[float, float]:
    earliest = case["misses"] * case["interval"]
    return earliest, earliest + case["interval"]


def _format_times(case: dict[str, Any], name: str) -> str:
    times = [row[name] for row in case["runs"]]
    return f"{median(times):.1f} ({min(times):.1f} to {max(times):.1f})"


def _format_failures(case: dict[str, Any]) -> str:
    failed = sum(row["failed"] for row in case["runs"])
    return f"{failed:,} of {sum(row['requests'] for row in case['runs']):,}"


def format_result(result: dict[str, Any]) -> str:
    lines = [
        f"One of {REPLICAS} processes gets SIGSTOP while {RATE:g} GET requests arrive per second. Unlike the killed replica of A-3, it "
        "keeps its port open, so only heartbeats reveal it. The prediction is up to one interval until the next heartbeat, plus "
        "one timeout for each miss. The replicas are minimal servers; a real application adds its own start time to the "
        "replacement. Times are the median and the range, in seconds.",
        "",
        "| interval and timeout | misses | runs | predicted | detected | replaced | slowest response | failed requests |",
        "|---" * 8 + "|",
    ]
    for case in result["cases"]:
        earliest, latest = _predict_detection(case)
        times = " | ".join(_format_times(case, name) for name in ("detected", "replaced", "max"))
        lines.append(
            f"| {case['interval']:g} | {case['misses']} | {len(case['runs'])} | {earliest:g} to {latest:g} | {times} | {_format_failures(case)} |"
        )
    lines += [
        "",
        "After the misses, the load balancer sees that the process is stopped, and retries its requests elsewhere. A process that "
        "blocks inside a request looks busy instead. It gets a replacement too, but keeps that request until `--response-timeout`. "
        "This experiment does not measure that case.",
    ]
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    case = result["cases"][0]
    detected = max(row["detected"] for row in case["runs"])
    replaced = max(row["replaced"] for row in case["runs"])
    return (
        f"With a heartbeat every {case['interval']:g} s and {case['misses']} misses, each frozen replica was detected within "
        f"{detected:.1f} s and replaced within {replaced:.1f} s, and {_format_failures(case)} requests failed."
    )
