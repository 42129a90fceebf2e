"""Measures how long thousands of simultaneous requests take on common servers.

The servers differ in their listen backlog, in keep-alive and in whether they log. The client is that of the
README's benchmark.
"""

import gc
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import uvloop

from analysis.bench import common_servers
from analysis.bench.compared_proxies import HAPROXY_NAME, get_haproxy_connection_limit, running_alone
from analysis.load.record import LoadRecord
from analysis.requests_per_replica import send_requests
from loadbalancer.net.fd_limit import raise_fd_limit

NODE_PROGRAM = (
    "require('http').createServer((_, reply) => reply.end('ok')).listen(process.env.PORT, '127.0.0.1')"
)


@dataclass(frozen=True)
class BurstServer:
    """The command of a replica, and the `maxconn` with which HAProxy is tuned for it."""

    command: Sequence[str]
    haproxy_limit: int


SERVERS = {
    "sample": BurstServer((sys.executable, "-m", "server"), 32),
    "Uvicorn": BurstServer((sys.executable, common_servers.__file__, "Uvicorn"), 32),
    "Node": BurstServer(("node", "-e", NODE_PROGRAM), 32),
    "gunicorn": BurstServer((sys.executable, common_servers.__file__, "gunicorn"), 32),
    "Flask": BurstServer((sys.executable, common_servers.__file__, "Flask"), 4),
    "http.server": BurstServer((sys.executable, common_servers.__file__, "http.server"), 4),
}


def measure_bursts(
    peers: Mapping[str, Path | None],
    requests: int,
    runs: int,
    log: Callable[[str], None],
    servers: Sequence[str] = tuple(SERVERS),
) -> list[str]:
    """Send a burst through each load balancer of `list_peers` in turn, and return a Markdown table."""
    raise_fd_limit()
    requests = min(requests, get_haproxy_connection_limit())

    rows = []
    for server in servers:
        if not shutil.which(SERVERS[server].command[0]):
            rows.append(f"| {server} | not installed | | | |")
            continue

        records: dict[str, list[LoadRecord]] = {name: [] for name in peers}
        for _ in range(runs):
            for name, folder in peers.items():
                record = _send_burst(name, folder, SERVERS[server], requests)
                records[name].append(record)
                log(f"burst on {server}, {name}: {record.duration:.1f} s, {record.errors.total()} failed")
        rows += _format_rows(server, records)

    return [
        f"A burst of {requests:,} requests, each on its own connection. No process is pinned to a core. "
        "HAProxy is tuned with a `maxconn` for each server: 4 for Flask and `http.server`, and 32 for the "
        "others. nginx and HAProxy collect no output from their replicas.",
        "",
        "| replicas | load balancer | seconds | ÷ HAProxy's | failures in all runs |",
        "|---|---|--:|--:|--:|",
        *rows,
        "",
    ]


def _send_burst(name: str, folder: Path | None, server: BurstServer, requests: int) -> LoadRecord:
    with running_alone(name, folder, server.command, haproxy_limit=server.haproxy_limit) as peer:
        # The collector would scan all requests in flight again and again.
        gc.disable()
        try:
            return uvloop.run(send_requests(peer.url("/home"), requests, requests))
        finally:
            gc.enable()


def _format_rows(server: str, records: Mapping[str, Sequence[LoadRecord]]) -> list[str]:
    rows = []
    for name, runs in records.items():
        seconds = median(run.duration for run in runs)
        failures = sum(run.errors.total() for run in runs)

        ratio = ""
        if HAPROXY_NAME in records:
            pairs = zip(runs, records[HAPROXY_NAME], strict=True)
            ratio = f"{median(run.duration / reference.duration for run, reference in pairs):.2f}"

        rows.append(f"| {server} | {name} | {seconds:.1f} | {ratio} | {failures:,} |")
    return rows
