"""The `fleet-simulation` command, with text and JSON output."""

import json
import math
import os
import time
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from analysis.simulation.click_helpers import option
from analysis.simulation.fleet_requests import (
    MAX_TIME_SECONDS,
    KeyDistribution,
    ServiceTimeDistribution,
    generate_poisson_requests,
    read_trace,
)
from analysis.simulation.fleet_simulation import FleetSimulation, FleetSimulationSettings, MembershipChange
from analysis.simulation.fleet_stats import FleetStats
from analysis.simulation.parallel import parallel_map
from loadbalancer.config.settings import Settings, list_choices
from loadbalancer.routing.ring import PRESETS

MAX_REQUESTS = 100_000_000
"""Maximum number of requests per run. Each recorded latency takes 8 bytes."""


def _option_choices(option: str) -> click.Choice[str]:
    """Return a Click choice of the built-in values that the named load balancer setting accepts."""
    return click.Choice(
        [name for name in list_choices(Settings.model_fields[option]) if not name.endswith(".py")]
    )


def _parse_service_time(_: click.Context, __: click.Parameter, text: str) -> ServiceTimeDistribution:
    try:
        return ServiceTimeDistribution.parse(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _validate_load_factor(_: click.Context, __: click.Parameter, value: float) -> float:
    if value == 0 or (value >= 1 and math.isfinite(value)):
        return value
    raise click.BadParameter("it must be 0 (off) or at least 1")


def _parse_weights(_: click.Context, __: click.Parameter, text: str) -> tuple[int, ...]:
    try:
        weights = tuple(int(part) for part in text.split(",") if part)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a list of numbers such as 3,1,1") from None
    if not all(1 <= weight <= 1_000_000 for weight in weights):
        raise click.BadParameter("weights are from 1 to 1,000,000")
    return weights


def _parse_slow(_: click.Context, __: click.Parameter, text: str) -> tuple[int, float]:
    number, _colon, factor = text.partition(":")
    try:
        slow = int(number), float(factor or 10)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not N or N:FACTOR, such as 3:10") from None
    if slow[0] < 0 or not 0 < slow[1] <= MAX_TIME_SECONDS:
        raise click.BadParameter("N must be at least 0, and FACTOR above 0")
    return slow


def _parse_membership_changes(kind: str, texts: tuple[str, ...]) -> tuple[MembershipChange, ...]:
    """Parse the values of `--join` or `--leave`."""
    changes = []
    for text in texts:
        at, _, hostname = text.partition(":")
        try:
            seconds = float(at)
        except ValueError:
            seconds = math.nan
        if not 0 <= seconds <= MAX_TIME_SECONDS or (hostname and kind == "join"):
            form = "SECONDS or SECONDS:HOSTNAME" if kind == "leave" else "SECONDS"
            raise click.BadParameter(f"{text!r} is not {form}", param_hint=f"'--{kind}'")
        changes.append(MembershipChange(seconds, kind, hostname))
    return tuple(changes)


@click.command("fleet-simulation", short_help="Simulate requests on a fleet of up to thousands of replicas.")
@click.option("--replicas", type=click.IntRange(1, 65_535), default=100, show_default=True)
@click.option("--requests", type=click.IntRange(1, MAX_REQUESTS), default=100_000, show_default=True)
@click.option("--policy", type=_option_choices("policy"), default="consistent-hash", show_default=True)
@click.option("--ring", type=click.Choice(list(PRESETS)), default="default", show_default=True)
@click.option("--load-factor", type=float, callback=_validate_load_factor, default=1.25, show_default=True)
@option(
    "--service",
    None,
    "exponential:0.05",
    "Service time, in seconds: fixed:SECONDS, exponential:MEAN, uniform:LEAST:GREATEST, "
    "lognormal:MEDIAN:SIGMA or pareto:LEAST:ALPHA.",
    callback=_parse_service_time,
)
@option(
    "--concurrency",
    click.IntRange(0, 100_000),
    1,
    "Concurrent requests per replica, or 0 for no limit. Further requests queue at the replica.",
)
@option(
    "--rate",
    click.FloatRange(0, 1e12, min_open=True),
    None,
    "Poisson arrival rate in requests per second. By default, derived from --utilization.",
)
@option(
    "--utilization",
    click.FloatRange(0, 1000, min_open=True),
    0.7,
    "Without --rate: mean utilization of a replica, assuming that none is slow.",
)
@option(
    "--trace",
    click.Path(exists=True, dir_okay=False, path_type=Path),
    None,
    "CSV file of requests. Its header row names the columns: time (in seconds, ascending), and "
    "optionally key and seconds (the service time).",
)
@option(
    "--keys", click.IntRange(0, 10_000_000), 0, "Number of distinct keys, or 0 for a random key per request."
)
@option(
    "--zipf",
    click.FloatRange(0, 10),
    0.0,
    "With --keys: the n-th key has 1/n^ZIPF of the requests of the first.",
)
@click.option(
    "--weights", callback=_parse_weights, default="", help="Weights of the replicas, repeated: 3,1,1."
)
@click.option(
    "--slow",
    callback=_parse_slow,
    default="0",
    help="N:FACTOR: the first N replicas take FACTOR times as long.",
)
@click.option("--join", multiple=True, metavar="SECONDS", help="Add a replica at this time; may be repeated.")
@click.option(
    "--leave",
    multiple=True,
    metavar="SECONDS[:HOSTNAME]",
    help="Remove a replica, a random one unless HOSTNAME is given; may be repeated.",
)
@option(
    "--parts",
    click.IntRange(1, 1000),
    1,
    "Split the requests into this many parts, which run in parallel. Each part starts with an idle fleet.",
)
@click.option("--seed", type=click.IntRange(0, 2**32 - 1), default=1, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print only the result, as JSON.")
def fleet_simulation(as_json: bool, **options: Any) -> None:
    """Simulate requests on a fleet, using the load balancer's own policies, hash ring and bounded loads.

    Requests arrive by a Poisson process or from a trace, and have random service times. The report covers
    latency, in-flight requests, load distribution, and the keys that move when a replica joins or leaves.
    """
    try:
        result = simulate_fleet(options)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    click.echo(json.dumps(result) if as_json else format_result(result))


def simulate_fleet(options: dict[str, Any]) -> dict[str, Any]:
    """Run a fleet simulation with the command's options and return the JSON result.

    Raises:
        ValueError: The options conflict, or the trace cannot be read.
    """
    if options["zipf"] and not options["keys"]:
        raise ValueError("--zipf needs --keys")
    slow, slow_factor = options["slow"]
    settings = FleetSimulationSettings(
        options["replicas"],
        options["policy"],
        options["ring"],
        options["load_factor"],
        options["concurrency"],
        options["weights"],
        slow,
        slow_factor,
        _parse_membership_changes("join", options["join"])
        + _parse_membership_changes("leave", options["leave"]),
        options["seed"],
    )
    service: ServiceTimeDistribution = options["service"]
    keys = KeyDistribution(options["keys"], options["zipf"])
    requests, seed = options["requests"], options["seed"]
    parts = min(options["parts"], requests)
    if parts > 1 and (options["trace"] or settings.changes):
        raise ValueError("--parts does not go with --trace, --join and --leave")
    started_at, cpu_at_start = time.perf_counter(), sum(os.times()[:4])
    if options["trace"]:
        stats = FleetSimulation(settings).run(read_trace(options["trace"], requests, service, keys, seed))
    else:
        rate = options["rate"]
        if rate is None:
            rate = options["utilization"] * settings.replicas * max(settings.concurrency, 1) / service.mean
        hashed = keys if settings.policy == "consistent-hash" else None
        sizes = ((number, requests // parts + (number < requests % parts)) for number in range(parts))
        work = partial(_simulate_part, settings, rate, service, hashed)
        stats, *others = parallel_map(work, sizes, 1 if parts == 1 else None)
        for other in others:
            stats.merge(other)
    return {
        "settings": asdict(settings),
        **stats.to_json(),
        "took": time.perf_counter() - started_at,
        "processor_seconds": sum(os.times()[:4]) - cpu_at_start,
    }


def _simulate_part(
    settings: FleetSimulationSettings,
    rate: float,
    service: ServiceTimeDistribution,
    keys: KeyDistribution | None,
    part: tuple[int, int],
) -> FleetStats:
    """Simulate one of the `--parts` on its own idle fleet. `part` is (part index, number of requests)."""
    number, requests = part
    seed = settings.seed + number
    return FleetSimulation(replace(settings, seed=seed)).run(
        generate_poisson_requests(requests, rate, service, keys, seed)
    )


def format_result(result: dict[str, Any]) -> str:
    """Format the result for the terminal."""
    settings, latency, shares = result["settings"], result["latency"], result["shares"]
    on_arrival = result["in_flight"]["found"]
    percentiles = ", ".join(f"p{p} {_format_ms(seconds)}" for p, seconds in latency["percentiles"].items())
    at_replica = ", ".join(f"p{p} {number}" for p, number in on_arrival["percentiles"].items())
    lines = [
        f"{result['requests']:,} requests on {settings['replicas']:,} replicas, {settings['policy']}, "
        f"{result['rate'] or 0:,.0f} requests a second, {result['seconds']:,.1f} simulated seconds",
        f"latency, ms: {percentiles}, max {_format_ms(latency['max'])}, mean {_format_ms(latency['mean'])}; "
        f"of this {_format_ms(result['service_mean'])} at work",
        f"in flight: {result['in_flight']['mean']:,.1f} in all; a request finds at its replica {at_replica}, "
        f"max {on_arrival['max']}, mean {on_arrival['mean'] or 0:.2f}",
        f"requests by replica: {shares['least']:,} to {shares['greatest']:,}, mean {shares['mean']:,.1f}, "
        f"standard deviation {shares['deviation']:,.1f}, peak to mean {shares['peak_to_mean']:.3f}",
    ]
    for change in result["changes"]:
        moved = "the policy has no keys"
        if change["keys_moved"] is not None:
            others = f"{change['keys_moved_between_others']:.2%} between others"
            moved = f"{change['keys_moved']:.2%} of the keys move, {others}"
        verb = "joins" if change["kind"] == "join" else "leaves"
        lines.append(
            f"at {change['at']:g} s {change['hostname']} {verb}, {change['replicas']:,} replicas: {moved}"
        )
    lines.append(f"simulated in {result['took']:.1f} s ({result['processor_seconds']:.1f} s of one core)")
    return "\n".join(lines)


def _format_ms(seconds: float | None) -> str:
    return "—" if seconds is None else f"{seconds * 1000:,.1f}"
