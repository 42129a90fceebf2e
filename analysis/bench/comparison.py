"""Benchmarks several load balancers in turns, so that background activity affects all equally."""

import math
import os
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from analysis.bench.caddy_traefik import CADDY_NAME, TRAEFIK_NAME
from analysis.bench.compared_proxies import (
    ALL_PEERS,
    DIRECT_NAME,
    HAPROXY_NAME,
    NGINX_NAME,
    ComparedProxy,
    ComparisonSetup,
    running_peers,
)
from analysis.bench.traffic import Traffic, send_identical, send_varied
from analysis.bench.turns import MAX_PEERS, PAUSE_SECONDS, run_in_turns

REQUIRED_PROGRAMS = {"wrk": "wrk", "nginx": "nginx-light", "taskset": "util-linux"}
"""Programs that every benchmark workload needs, mapped to their Debian packages."""

OPTIONAL_PROGRAMS = {"haproxy": "haproxy", "h2load": "nghttp2-client", "curl": "curl"}
"""Programs that only some benchmark workloads need, mapped to their Debian packages."""

REFERENCE_NAMES = (NGINX_NAME, HAPROXY_NAME, CADDY_NAME, TRAEFIK_NAME)
"""The load balancers with which the others are compared. At most three of them fit into one comparison."""

WARM_UP_CONNECTIONS, WARM_UP_SECONDS = 20, 1

MIX_TOLERANCE = 0.1
"""The relative deviation that `check_response_mix` allows. A run ends with requests in flight."""


class ComparisonError(Exception):
    """The benchmark cannot run, or its measurements are not comparable."""


@dataclass
class ProxyMeasurements:
    """The measurements of one load balancer at one connection count.

    Args:
        rates: Requests per second of the load balancer's own turns, in each run.
        user: User CPU time per request in each run, in microseconds.
        system: System CPU time per request in each run, in microseconds.
        failures: Total of 4xx and 5xx responses, connection errors and timeouts.
        memory: Resident memory after the last run in MiB, or 0 if unknown.
        reference_cpu: The `cpu` of the `REFERENCE_NAMES` in the same runs, by name.
        body_bytes: The mean size of a response body in each run, or 0 if unknown.
        not_modified: The share of 304 responses in each run.
    """

    name: str
    connections: int
    rates: list[float] = field(default_factory=list)
    user: list[float] = field(default_factory=list)
    system: list[float] = field(default_factory=list)
    failures: int = 0
    memory: float = 0.0
    reference_cpu: dict[str, list[float]] = field(default_factory=dict)
    body_bytes: list[float] = field(default_factory=list)
    not_modified: list[float] = field(default_factory=list)

    @property
    def cpu(self) -> list[float]:
        """The total CPU time per request in each run, in microseconds."""
        return [user + system for user, system in zip(self.user, self.system, strict=True)]


def check_prerequisites() -> None:
    """Raise `ComparisonError` if a required program is missing or the machine has only one core."""
    if missing := find_missing_programs(REQUIRED_PROGRAMS):
        raise ComparisonError(
            f"required programs are missing; install the Debian packages in parentheses: {', '.join(missing)}"
        )
    if (os.cpu_count() or 1) < 2:
        raise ComparisonError(
            "the benchmark needs two cores: one for the load balancer and one for everything else"
        )


def find_missing_programs(programs: Mapping[str, str]) -> list[str]:
    """Return "program (package)" for each of the programs that is not installed."""
    return [f"{name} ({package})" for name, package in programs.items() if shutil.which(name) is None]


def compare_peers(
    runs: int,
    seconds: int,
    connections: Sequence[int],
    log: Callable[[str], None],
    traffic: Traffic = send_identical,
    names: Sequence[str] = ALL_PEERS,
    setup: ComparisonSetup | None = None,
    *,
    builds: Mapping[str, Path] | None = None,
    pause: float = PAUSE_SECONDS,
    replica: Sequence[str] = (),
) -> list[ProxyMeasurements]:
    """Start the load balancers listed in `names`, and measure each of them at each connection count.

    Each combination is measured `runs` times, for `seconds` each time. `log` receives a progress line after
    every run. See `running_peers` for `builds` and `replica`, and `run_in_turns` for `pause`.

    Raises:
        ComparisonError: The machine cannot run the comparison.
    """
    check_prerequisites()
    results: dict[tuple[int, str], ProxyMeasurements] = {}
    with (
        tempfile.TemporaryDirectory() as directory,
        running_peers(Path(directory), names, setup, replica, builds=builds) as peers,
    ):
        for group in split_into_groups(peers):
            for peer in group:
                if peer.name not in (NGINX_NAME, HAPROXY_NAME, DIRECT_NAME):
                    # The ring finds the owner of a slot when a request first needs it, and Go's heap grows.
                    (traffic if peer.tls else send_varied)(peer, WARM_UP_CONNECTIONS, WARM_UP_SECONDS)
            for count in connections:
                by_peer = {peer: ProxyMeasurements(peer.name, count) for peer in group}
                for run in range(runs):
                    # The first turn of a cycle follows idle time, so each run starts with another peer.
                    first = run % len(group)
                    ordered = {peer: by_peer[peer] for peer in (*group[first:], *group[:first])}
                    _measure_run(ordered, traffic, count, seconds, pause)
                    for result in by_peer.values():
                        log(f"run {run + 1}: {result.name}, {count}: {result.cpu[-1]:.1f} µs per request")
                reference_cpu = {
                    result.name: result.cpu for result in by_peer.values() if result.name in REFERENCE_NAMES
                }
                for result in by_peer.values():
                    result.reference_cpu = reference_cpu
                    results.setdefault((count, result.name), result)
    return [results[count, peer.name] for count in connections for peer in peers]


def split_into_groups(peers: Sequence[ComparedProxy]) -> list[list[ComparedProxy]]:
    """Return the groups of load balancers that take turns together. The references are in every group."""
    references = [peer for peer in peers if peer.name in REFERENCE_NAMES]
    others = [peer for peer in peers if peer.name not in REFERENCE_NAMES]
    size = MAX_PEERS - len(references)
    return [[*others[start : start + size], *references] for start in range(0, len(others), size)]


def _measure_run(
    by_peer: Mapping[ComparedProxy, ProxyMeasurements],
    traffic: Traffic,
    connections: int,
    seconds: int,
    pause: float,
) -> None:
    """Send traffic to the load balancers in turns, and append one run to their measurements."""
    before = {peer: peer.cpu_seconds() for peer in by_peer}
    all_turns = run_in_turns(
        [*by_peer], lambda peer, duration: traffic(peer, connections, duration), seconds, pause
    )
    for peer, turns in all_turns.items():
        result, requests = by_peer[peer], turns.result.requests
        if not requests:
            raise ComparisonError(f"{peer.name} completed no request; try more --seconds")
        # The split into user and system time comes in ticks of 10 ms, so it only divides the exact total.
        user, system = (now - then for now, then in zip(peer.cpu_seconds(), before[peer], strict=True))
        microseconds, user_share = turns.cpu_seconds / requests * 1e6, user / (user + system or 1)
        result.rates.append(requests / turns.seconds)
        result.user.append(microseconds * user_share)
        result.system.append(microseconds * (1 - user_share))
        result.body_bytes.append(turns.result.body_bytes / requests)
        result.not_modified.append(turns.result.not_modified / requests)
        result.failures += turns.result.failures
        result.memory = peer.memory()


def check_response_mix(results: Sequence[ProxyMeasurements], not_modified: float) -> None:
    """Raise `ComparisonError` unless every run has the share `not_modified` of 304 responses, and all runs of
    a load balancer have the same mean body size. That size differs between encoders.
    """
    for result in results:
        usual_size = median(result.body_bytes)
        for share, size in zip(result.not_modified, result.body_bytes, strict=True):
            if not (
                math.isclose(share, not_modified, rel_tol=MIX_TOLERANCE)
                and math.isclose(size, usual_size, rel_tol=MIX_TOLERANCE)
            ):
                raise ComparisonError(
                    f"a run of {result.name} had another mix of responses: {share:.0%} were 304 (expected "
                    f"{not_modified:.0%}), and the mean body had {size:,.0f} bytes "
                    f"(usually {usual_size:,.0f}); try more --seconds"
                )


def compute_cpu_ratios(result: ProxyMeasurements, reference: str) -> list[float]:
    """Return the CPU time per request of the load balancer named `reference` divided by that of `result`, for
    each run.
    """
    pairs = zip(result.cpu, result.reference_cpu[reference], strict=True)
    return [theirs / ours for ours, theirs in pairs if ours]


def compute_medians(results: Sequence[ProxyMeasurements]) -> list[dict[str, Any]]:
    """Return one table row per result, with the medians over its runs. The `ratio` key is the throughput
    divided by that of nginx at the same connection count, and `cpu_ratio` is nginx's CPU time divided by the
    row's, or None if that is unknown.
    """
    reference = {result.connections: result for result in results if result.name == NGINX_NAME}
    return [
        {
            **asdict(result),
            "rate": median(result.rates),
            "ratio": median(result.rates) / median(reference[result.connections].rates),
            "cpu_ratio": median(ratios) if (ratios := compute_cpu_ratios(result, NGINX_NAME)) else None,
            "user_us": median(result.user),
            "system_us": median(result.system),
        }
        for result in results
    ]


def format_size(body_bytes: Sequence[float]) -> str:
    """Return the median of the runs' mean body sizes, or a dash if they are unknown."""
    return f"{median(body_bytes):.0f}" if any(body_bytes) else "—"


def format_table(rows: Sequence[dict[str, Any]]) -> list[str]:
    """Format the rows from `compute_medians` as the lines of a Markdown table, sorted by connection count."""
    lines = [
        "| | connections | requests/s | × nginx | CPU µs/request (user + system) "
        "| CPU: nginx ÷ this row | memory, MiB | failures | body bytes |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for row in sorted(rows, key=lambda row: int(row["connections"])):
        cpu, ratio, memory = "—", "—", "—"
        if row["memory"]:
            cpu = f"{row['user_us']:.1f} + {row['system_us']:.1f}"
            # Stored results of earlier releases have no `cpu_ratio`.
            ratio = f"{row['cpu_ratio']:.2f}" if row.get("cpu_ratio") else "—"
            memory = f"{row['memory']:.0f}"
        lines.append(
            f"| {row['name']} | {row['connections']:,} | {row['rate']:,.0f} | {row['ratio']:.2f} | {cpu} "
            f"| {ratio} | {memory} | {row['failures']} | {format_size(row.get('body_bytes', []))} |"
        )
    return [*lines, ""]
