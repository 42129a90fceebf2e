"""A-3: call every endpoint once, then kill a replica under load and measure the recovery."""

import asyncio
import time
from contextlib import suppress
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from analysis import plots, repeats
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentSystem, read_events, run_system
from analysis.load.generator import LoadProfile, LoadTarget, run_load

TITLE = "A-3: a replica is killed under load"

QUESTION = "How soon is a failed replica replaced?"

EXPLANATION = (
    "The load balancer does not have to wait for missed heartbeats, because the backend reports the exit. It takes "
    "the replica off the ring, and retries the GET requests that were in flight on the other replicas. The rest of "
    "the recovery is the start of a new replica, up to its first heartbeat. The replacement has the same hostname "
    "and position on the ring, so it gets the same keys. With containers, the times include the command `docker kill`."
)

REPLICAS = 3
RATE = 200.0
SECONDS, KILL_AFTER_SECONDS = 10.0, 3.0
RECOVERY_TIMEOUT_SECONDS = 60.0
"""How long to wait, after the load ends, for the killed replica's replacement."""

BUCKET_SECONDS = 0.1
"""The time span of one point in the plots."""

CALLS = (
    ("GET", "/rep", None),
    ("GET", "/home", None),
    ("GET", "/heartbeat", None),
    ("GET", "/other", None),
    ("POST", "/add", {"n": 2, "hostnames": ["S5"]}),
    ("POST", "/add", {"n": 1, "hostnames": ["a", "b"]}),
    ("DELETE", "/rm", {"n": 2, "hostnames": ["S5"]}),
    ("DELETE", "/rm", {"n": 1, "hostnames": ["nobody"]}),
    ("GET", "/lb/health", None),
)


async def run(context: ExperimentContext) -> dict[str, Any]:
    """Measure the recovery several times, each time with a new load balancer."""
    first, *others = [await _measure_recovery(context, seed) for seed in repeats.list_seeds(context)]

    # The plot and the table of calls show only the first run.
    return {**first, "repeats": [{name: other[name] for name in ("moments", "summary")} for other in others]}


async def _measure_recovery(context: ExperimentContext, seed: int) -> dict[str, Any]:
    seconds, killed_after = (3.0, 1.0) if context.quick else (SECONDS, KILL_AFTER_SECONDS)
    async with run_system(context.backend, REPLICAS, ("--ring", context.ring or "default")) as system:
        calls = [await _call(system, *call) for call in CALLS]
        (victim, *_) = await system.replicas()
        seen: dict[str, float] = {}
        recovering = asyncio.create_task(_record_events(system, victim["hostname"], seen))
        target = LoadTarget.parse(system.url("/home"))
        load = LoadProfile(round(RATE * seconds), concurrency=500, rate=RATE, seed=seed)
        with context.progress_bar("a replica is killed under load", load.requests) as bar:
            sending = asyncio.create_task(run_load(target, load, progress=bar.set_progress))
            await asyncio.sleep(killed_after)
            killed = time.perf_counter()
            await system.kill(victim)
            record = await sending
        # On a slow machine, the load may end before the replacement has started.
        with suppress(TimeoutError):
            async with asyncio.timeout(RECOVERY_TIMEOUT_SECONDS):
                await recovering
    milestones = {name: seen[name] - killed if name in seen else None for name in ("down", "starting", "up")}
    return {
        "calls": calls,
        "rate": RATE,
        "victim": victim["hostname"],
        "killed_at": killed - record.origin,
        "moments": milestones,
        "summary": record.summarize(),
        "timeline": record.count_over_time(BUCKET_SECONDS)[:-1],  # The last bucket is incomplete.
    }


async def _call(system: ExperimentSystem, method: str, path: str, body: Any) -> dict[str, Any]:
    started_at = time.perf_counter()
    async with system.request(method, path, json=body) as response:
        text = await response.text()
        return {
            "call": f"{method} {path}",
            "body": body,
            "status": response.status,
            "answer": text,
            "seconds": time.perf_counter() - started_at,
        }


async def _record_events(system: ExperimentSystem, victim: str, seen: dict[str, float]) -> None:
    """Store in `seen` when each kind of event first arrived for the replica `victim`, until it is up again."""
    async for at, event in read_events(system):
        if event.get("replica") == victim:
            seen.setdefault(event["event"], at)
            if event["event"] == "up":
                return


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot throughput, failures, maximum latency and the replicas in rotation over time."""
    figure, (above, middle, below) = plots.create_panels(3, 1, "A replica is killed under load", height=1.9)
    timeline, killed, milestones = result["timeline"], result["killed_at"], result["moments"]
    times = [bucket["at"] - killed for bucket in timeline]
    above.step(
        times, [bucket["answered"] / BUCKET_SECONDS for bucket in timeline], where="post", label="succeeded"
    )
    above.step(
        times, [bucket["failed"] / BUCKET_SECONDS for bucket in timeline], where="post", label="failed"
    )
    above.set_title("Requests per second")
    above.legend(loc="lower right", bbox_to_anchor=(1, 1), borderpad=0, ncols=2, fontsize=8)
    middle.step(times, [bucket["slowest"] * 1000 for bucket in timeline], where="post", color="C2")
    middle.set_title("Slowest response, ms")
    middle.set_ylim(bottom=0)
    end = max([times[-1], *(at for at in milestones.values() if at is not None)])
    below.step(*_rotation_timeline(milestones, times[0], end), where="post", color="C3")
    below.set_title("Replicas in rotation")
    below.set_ylim(0, REPLICAS + 0.5)
    below.set_xlabel("seconds after the kill")
    for axis in (above, middle, below):
        lines = _mark_milestones(axis, milestones)
    figure.legend(handles=lines, loc="outside lower center", ncols=len(lines), fontsize=8)
    return {"a3": figure}


def _rotation_timeline(milestones: dict[str, Any], start: float, end: float) -> tuple[list[float], list[int]]:
    """Return the x and y values for a step plot of the number of replicas in rotation over time."""
    times, numbers = [start], [REPLICAS]
    if milestones["down"] is not None:
        times.append(milestones["down"])
        numbers.append(REPLICAS - 1)
        if milestones["up"] is not None:
            times.append(milestones["up"])
            numbers.append(REPLICAS)
    return [*times, end], [*numbers, numbers[-1]]


def _mark_milestones(axes: Axes, milestones: dict[str, Any]) -> list[Line2D]:
    """Draw and return vertical lines for the kill, its detection, the replacement's start and full recovery."""
    lines = [axes.axvline(0, color="black", linewidth=1, label="killed")]
    for key, name, colour, style in (
        ("down", "detected", "C1", "--"),
        ("starting", "replacement started", "C4", ":"),
        ("up", "full service", "C2", "--"),
    ):
        if (at := milestones[key]) is not None:
            label = f"{name} after {at:.2f} s"
            lines.append(axes.axvline(at, color=colour, linewidth=1, linestyle=style, label=label))
    return lines


def format_result(result: dict[str, Any]) -> str:
    """Format the recovery as a paragraph, and the endpoint calls as a table."""
    milestones, summary = result["moments"], result["summary"]
    durations = {name: "never" if at is None else f"{at * 1000:,.0f} ms" for name, at in milestones.items()}
    runs = len(repeats.list_runs(result))
    first_run = (
        f"The plot and the figures in this paragraph show the first of {runs} runs. " if runs > 1 else ""
    )
    lines = [
        f"{first_run}Load: {summary['requests']:,} requests in an open loop, {result['rate']:g} per second. {result['victim']} gets SIGKILL "
        f"{result['killed_at']:.1f} s after the start. Times after the kill: {result['victim']} is off the ring after "
        f"**{durations['down']}**, the start of its replacement begins after {durations['starting']}, and all {REPLICAS} replicas are in "
        f"rotation again after **{durations['up']}**. The slowest response took "
        f"{summary['max'] * 1000:,.0f} ms, the median response {summary['percentiles']['50'] * 1000:.1f} ms.",
        "",
        EXPLANATION,
        "",
        "Before the load began, the experiment called each endpoint:",
        "",
        "| call | status | response | ms |",
        "|---|---|---|---|",
    ]
    for call in result["calls"]:
        response = call["answer"].replace("|", "\\|").strip()
        shown = f"`{response}`" if response else "—"
        lines.append(f"| `{call['call']}` | {call['status']} | {shown} | {call['seconds'] * 1000:,.0f} |")
    return "\n".join(lines)


def format_conclusion(result: dict[str, Any]) -> str:
    runs = repeats.list_runs(result)
    failed, requests = (sum(run["summary"][name] for run in runs) for name in ("failed", "requests"))
    times = [run["moments"]["up"] for run in runs]

    if None in times:
        recovery = f"In {times.count(None)} of {len(runs)} runs, the killed replica was not replaced in time"
    elif len(runs) == 1:
        recovery = f"The killed replica was replaced within {times[0]:.2f} s"
    else:
        recovery = f"In {len(runs)} runs, the killed replica was replaced after {min(times):.2f} to {max(times):.2f} s"
    return f"{recovery}, and {failed:,} of {requests:,} requests failed."
