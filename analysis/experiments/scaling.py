"""Autoscaling: a load step, a cold start from zero, and a day of traffic at 100 times its speed."""

import asyncio
import math
import random
import shlex
import sys
import time
from contextlib import suppress
from itertools import pairwise
from typing import Any

import aiohttp
from matplotlib.figure import Figure

from analysis import plots
from analysis.context import ExperimentContext
from analysis.experiment_system import ExperimentSystem, create_client_session, run_system

TITLE = "Scaling: N follows the load"

TARGET_CONCURRENCY = 5
"""The value of `--target-concurrency`."""

MAX_CONCURRENCY = 10
"""The value of `--max-concurrency`, which lets a replica handle twice its target."""

SERVICE_SECONDS = 0.2
"""How long a replica takes per request."""

DAY_SECONDS = 864.0
"""The duration in which a whole day of traffic is replayed: one hundredth of 24 hours."""

SCALING_TIMEOUT_SECONDS = 90.0
"""How long to wait for the autoscaler to reach an expected replica count."""


def day_load(hour: float) -> float:
    """Return the number of concurrent requests to generate at an hour of the day.

    It peaks at 11:00 and 20:00.
    """
    return 3 + 45 * (math.exp(-((hour - 11) ** 2) / 8) + 0.8 * math.exp(-((hour - 20) ** 2) / 5))


async def run(context: ExperimentContext) -> dict[str, Any]:
    command = (
        "--command",
        f"env DELAY={SERVICE_SECONDS} {shlex.quote(sys.executable)} -m analysis.slow_replica",
    )
    options = (
        *command,
        "--target-concurrency",
        str(TARGET_CONCURRENCY),
        "--max-concurrency",
        str(MAX_CONCURRENCY),
    )
    async with run_system(context.backend, 1, options) as system:
        step = await _measure_step(system)
    sleeper = (*options, "--min-replicas", "0", "--sleep-after", "1")
    async with run_system(context.backend, 1, sleeper) as system:
        wakes = [await _measure_cold_start(system) for _ in range(1 if context.quick else 5)]
    seconds = 20.0 if context.quick else DAY_SECONDS
    async with run_system(context.backend, 1, options) as system:
        day = await _measure_day(context, system, seconds)
    return {"step": step, "wakes": wakes, "day": day}


async def _fetch_scaling_state(system: ExperimentSystem) -> dict[str, Any]:
    async with (
        asyncio.timeout(SCALING_TIMEOUT_SECONDS),
        system.request("GET", "/lb/scaling") as response,
    ):
        state: dict[str, Any] = (await response.json())["message"]
        return state


async def _send_request(system: ExperimentSystem, session: aiohttp.ClientSession) -> bool:
    """Send a request, and return whether the response status is 200."""
    try:
        async with session.get(system.url("/home")) as response:
            await response.read()
            return response.status == 200
    except aiohttp.ClientError:
        return False


async def _measure_step(system: ExperimentSystem) -> dict[str, Any]:
    """Raise the concurrent requests from 2 to 40, and time how long scaling up to 8 replicas takes."""

    async def client(session: aiohttp.ClientSession) -> None:
        while True:
            await _send_request(system, session)

    async with create_client_session() as session:
        clients = [asyncio.create_task(client(session)) for _ in range(2)]
        await asyncio.sleep(3)
        started_at = time.monotonic()
        clients += [asyncio.create_task(client(session)) for _ in range(38)]
        desired_after = reached_after = math.nan
        async with asyncio.timeout(SCALING_TIMEOUT_SECONDS):
            while math.isnan(reached_after):
                state = await _fetch_scaling_state(system)
                elapsed = time.monotonic() - started_at
                desired_after = (
                    elapsed if math.isnan(desired_after) and state["wanted"] >= 8 else desired_after
                )
                reached_after = elapsed if state["had"] >= 8 else reached_after
                await asyncio.sleep(0.02)
        for task in clients:
            task.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.gather(*clients)
    return {
        "wanted_after": desired_after,
        "had_after": reached_after,
        "most": (await _fetch_scaling_state(system))["wanted"],
    }


async def _measure_cold_start(system: ExperimentSystem) -> dict[str, float]:
    """Wait until the service has scaled to zero, then time a request and the replica start that it triggers."""
    async with asyncio.timeout(SCALING_TIMEOUT_SECONDS):
        while (await _fetch_scaling_state(system))["state"] != "asleep" or await system.replicas():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    up = asyncio.create_task(_measure_replica_start(system))
    await asyncio.sleep(0.05)
    started_at = time.monotonic()
    succeeded = await _send_request(system, system.session)
    duration = time.monotonic() - started_at
    return {"took": duration - SERVICE_SECONDS, "start": await up, "answered": float(succeeded)}


async def _measure_replica_start(system: ExperimentSystem) -> float:
    """Return the seconds between a replica's `starting` and `up` events."""
    async with system.request("GET", "/lb/events") as stream:
        started = math.nan
        async for line in stream.content:
            if line.startswith(b"event: starting"):
                started = time.monotonic()
            elif line.startswith(b"event: up"):
                return time.monotonic() - started
    return math.nan


async def _measure_day(
    context: ExperimentContext, system: ExperimentSystem, seconds: float
) -> dict[str, Any]:
    """Replay a day of traffic in `seconds`, and compare the replica count with the minimum that it needs."""
    rng = random.Random(context.seed)
    rows: list[dict[str, float]] = []
    outcomes: list[bool] = []
    tasks: set[asyncio.Task[None]] = set()

    async def wake(session: aiohttp.ClientSession) -> None:
        outcomes.append(await _send_request(system, session))

    def load(at: float) -> float:
        return day_load(24 * at / seconds)

    async with create_client_session() as session:
        started_at = time.monotonic()
        arrival, next_sample_at = 0.0, 0.0
        with context.progress_bar("a day", round(seconds)) as bar:
            while (now := time.monotonic() - started_at) < seconds:
                while arrival <= now:
                    task = asyncio.create_task(wake(session))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
                    arrival += rng.expovariate(load(arrival) / SERVICE_SECONDS)
                if now >= next_sample_at:
                    state = await _fetch_scaling_state(system)
                    # Use the observed concurrency, because requests take longer than planned on a busy
                    # machine.
                    minimum = max(1, math.ceil(state["concurrency"] / TARGET_CONCURRENCY))
                    rows.append({"at": now, "n": state["wanted"], "least": minimum})
                    next_sample_at = now + 0.5
                    bar.set_progress(round(now))
                await asyncio.sleep(0.005)
        await asyncio.gather(*tasks)
    waits = await _count_queued_requests(system)
    steps = [later["at"] - row["at"] for row, later in pairwise(rows)]
    used = sum(step * row["n"] for step, row in zip(steps, rows, strict=False))
    needed = sum(step * row["least"] for step, row in zip(steps, rows, strict=False))
    return {
        "seconds": seconds,
        "requests": len(outcomes),
        "failed": outcomes.count(False),
        "replica_seconds": used,
        "least": needed,
        "ratio": used / needed,
        **waits,
        "rows": rows,
    }


async def _count_queued_requests(system: ExperimentSystem) -> dict[str, int]:
    """Return how many requests waited for a replica (`waited`), and how many for over 1 s (`waited_long`)."""
    async with system.request("GET", "/lb/metrics") as response:
        lines = (await response.text()).splitlines()
    values = dict(line.rsplit(" ", 1) for line in lines if line.startswith("lb_request_wait_seconds"))
    waited = int(float(values["lb_request_wait_seconds_count"]))
    short = int(float(values['lb_request_wait_seconds_bucket{le="1.0"}']))
    return {"waited": waited, "waited_long": waited - short}


def plot(result: dict[str, Any]) -> dict[str, Figure]:
    """Plot the actual and the minimum replica count over the day."""
    figure, (axes,) = plots.create_panels(1, 1, "A day, 100 times faster", height=3.2)
    rows = result["day"]["rows"]
    hours = [24 * row["at"] / result["day"]["seconds"] for row in rows]
    axes.step(hours, [row["n"] for row in rows], where="post", label="N")
    axes.step(hours, [row["least"] for row in rows], where="post", label="least possible")
    axes.set_xlabel("Hour of the day")
    axes.set_title("Replicas")
    axes.legend(fontsize=8)
    return {"scaling": figure}


def format_result(result: dict[str, Any]) -> str:
    step, day = result["step"], result["day"]
    beyond = [1000 * (wake["took"] - wake["start"]) for wake in result["wakes"]]
    return "\n".join(
        [
            f"Target {TARGET_CONCURRENCY} requests in flight for each replica, which can run {MAX_CONCURRENCY}; a request takes {SERVICE_SECONDS * 1000:g} ms.",
            "",
            "| what | measured |",
            "|---|---|",
            f"| load steps from 2 to 40 in flight | N = 8 is wanted after {step['wanted_after']:.2f} s, and 8 replicas serve after {step['had_after']:.2f} s |",
            f"| a request for a sleeping service | the start of the replica and {min(beyond):.0f} to {max(beyond):.0f} ms |",
            f"| a day of {day['seconds']:g} s, {day['requests']:,} requests | replica-seconds {day['ratio']:.2f} × the least possible; {day['waited']} requests waited, {day['waited_long']} of them for more than a second; {day['failed']} failed |",
        ]
    )
