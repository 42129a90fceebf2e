"""Measures how the control plane's cost grows with the fleet size: `python -m analysis.bench.scale`.

All times are CPU times of this process, so other programs barely affect them. A single server in another
process stands in for all replicas, which makes no difference to the control plane.
"""

import asyncio
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from loadbalancer.fleet.health.probe.prober import HeartbeatConfig, HeartbeatProber
from loadbalancer.routing.ring import Ring
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.util.clock_and_random import new_rng
from loadbalancer.workers.messages import COMMAND_ADAPTER, encode_message
from loadbalancer.workers.upstream_leases import ServiceLeases

SIZES = (10, 100, 1000)

SERVER_PROGRAM = Path(__file__).with_name("empty_server.py").read_text(encoding="utf-8")


def measure_cpu_ms(work: Callable[[], object], times: int) -> float:
    """Return the CPU milliseconds per call of `work`, from the fastest of three rounds of `times` calls."""
    means = []
    for _ in range(3):
        started_at = time.process_time()
        for _ in range(times):
            work()
        means.append((time.process_time() - started_at) / times)
    return 1000 * min(means)


def make_upstreams(n: int) -> list[Upstream]:
    return [Upstream(f"Server-{i}", i, f"10.0.{i // 250}.{i % 250 + 1}", 5000) for i in range(1, n + 1)]


def measure_ring(n: int) -> list[str]:
    """Return table cells with the CPU time of three operations on a hash ring of about `n` members: the first
    build, adding a member, and a key lookup.
    """
    started_at = time.process_time()
    smaller = Ring.build("default", range(1, n))
    first = time.process_time() - started_at
    ring = smaller.changed_to(range(1, n + 1))  # This warms the caches for the new member.
    keys = iter(range(10**9))
    return [
        f"{1000 * first:.0f} ms",
        f"{measure_cpu_ms(lambda: smaller.changed_to(range(1, n + 1)), 2):.1f} ms",
        f"{1000 * measure_cpu_ms(lambda: ring.owner(str(next(keys))), 5_000):.1f} µs",
    ]


async def measure_state_updates(n: int) -> list[str]:
    """Measure the message that lists `n` replicas for a worker or a standby. Return table cells with its size
    and the CPU time to encode it, decode it and check it for changes.
    """
    make = snapshot_maker("consistent-hash", "default", 1.25, new_rng())
    publisher = SnapshotPublisher(make(make_upstreams(n)), lambda: True)
    leases = ServiceLeases(publisher, ServiceMetrics())
    rotation = leases.get_changed_rotation()
    if rotation is None:
        raise RuntimeError("expected the first rotation to be reported as changed")
    text = encode_message(rotation)
    return [
        f"{len(text) / 1024:.0f} KiB",
        f"{measure_cpu_ms(lambda: encode_message(rotation), 20):.2f} ms",
        f"{measure_cpu_ms(lambda: COMMAND_ADAPTER.validate_json(text), 20):.2f} ms",
        f"{measure_cpu_ms(leases.get_changed_rotation, 20):.2f} ms",
    ]


def measure_metrics(n: int) -> list[str]:
    """Return table cells with the size and CPU time of one `/lb/metrics` scrape, for `n` replicas with two
    status codes each.
    """
    metrics = ServiceMetrics()
    for upstream in make_upstreams(n):
        metrics.record_request(upstream.hostname, 200, 0.003)
        metrics.record_request(upstream.hostname, 500, 0.003)
    return [f"{len(metrics.render()) / 1024:.0f} KiB", f"{measure_cpu_ms(metrics.render, 3):.0f} ms"]


async def measure_events(listeners: int) -> str:
    """Return a table cell with the CPU time to publish one event to `listeners` event stream listeners."""
    stream = EventStream()
    streams = [stream.listen() for _ in range(listeners)]
    tasks = [asyncio.ensure_future(anext(stream)) for stream in streams]
    await asyncio.sleep(0)
    spent = measure_cpu_ms(lambda: stream.publish({"event": "up", "replica": "Server-1"}), 20)
    for task in tasks:
        task.cancel()
    return f"{1000 * spent:.0f} µs"


def measure_heartbeats(n: int) -> list[str]:
    """Send `n` concurrent heartbeats, each on a new connection. Return table cells with the CPU time in total
    and per heartbeat.
    """
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as listener:
        port, number = listener.getsockname()[1], listener.fileno()
        argv = [sys.executable, "-c", SERVER_PROGRAM, str(number)]
        with subprocess.Popen(argv, pass_fds=[number]) as replica:
            try:
                fastest = asyncio.run(_measure_heartbeat_round(n, port))
            finally:
                replica.kill()
    return [f"{1000 * fastest:.0f} ms", f"{1000 * fastest / n:.2f} ms"]


async def _measure_heartbeat_round(n: int, port: int) -> float:
    """Send `n` concurrent heartbeats five times, and return the CPU seconds of the fastest round."""
    rounds = []
    prober = HeartbeatProber(HeartbeatConfig("/heartbeat", 60.0))
    for _ in range(5):
        started_at = time.process_time()
        outcomes = await asyncio.gather(*(prober.probe("127.0.0.1", port) for _ in range(n)))
        rounds.append(time.process_time() - started_at)
        if any(outcomes):
            raise RuntimeError(f"a heartbeat failed: {next(filter(None, outcomes))}")
    return min(rounds)


def print_table(title: str, names: Sequence[str], rows: Sequence[tuple[int, list[str]]]) -> None:
    """Print a Markdown table with one row per fleet size."""
    print(f"| {title} | {' | '.join(names)} |\n{'|---' * (len(names) + 1)}|")
    for size, values in rows:
        print(f"| {size:,} | {' | '.join(values)} |")
    print(flush=True)


def main() -> None:
    print_table(
        "ring of", ["first build", "adding a member", "key lookup"], [(n, measure_ring(n)) for n in SIZES]
    )
    print_table(
        "rotation of",
        ["size", "written", "read", "compared"],
        [(n, asyncio.run(measure_state_updates(n))) for n in SIZES],
    )
    print_table("heartbeats", ["per round", "each"], [(n, measure_heartbeats(n)) for n in SIZES])
    print_table("scrape of", ["size", "CPU"], [(n, measure_metrics(n)) for n in SIZES])
    print_table("listeners", ["per event"], [(n, [asyncio.run(measure_events(n))]) for n in SIZES])


if __name__ == "__main__":
    main()
