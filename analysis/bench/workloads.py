"""The workloads of `make bench`, which its options call rows. Each workload measures one kind of load and
returns lines of Markdown.
"""

import shutil
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median

import uvloop

from analysis.bench import (
    caddy_traefik,
    comparison,
    connection_burst,
    deployments,
    instructions,
    large_deployments,
    latency_memory_bodies,
    logging_replicas,
    operational_costs,
    replica_kills,
    request_burst,
    summary,
    traffic,
    unread_downloads,
)
from analysis.bench.compared_proxies import (
    ALL_PEERS,
    COMPILED_NAME,
    FAST_LANE_NAME,
    HAPROXY_NAME,
    NGINX_NAME,
    ComparisonSetup,
    list_peers,
    running_peers,
)
from analysis.bench.posts import BODY_BYTES
from analysis.bench.turns import PAUSE_SECONDS, GeneratorTimeoutError

PLAIN = ComparisonSetup()
WITH_TLS = ComparisonSetup(tls=True)
BY_COOKIE = ComparisonSetup(cookie=traffic.COOKIE)
WITH_ACCESS_LOG = ComparisonSetup(access_log=True)
HUNDRED_REPLICAS = ComparisonSetup(replicas=100)
ALL_FEATURES = ComparisonSetup(replicas=100, cookie=traffic.COOKIE, access_log=True)
REAL_SITE = ComparisonSetup(tls=True, named=True, access_log=True, compresses=True, limits_rate=True)
SITE_NOT_MODIFIED = traffic.SITE_FOLDERS.count("/site/cached") / len(traffic.SITE_FOLDERS)
BUFFERED = ComparisonSetup(spools=True)

BULK_REPLICA = (sys.executable, "-m", "analysis.bench.bulk_replica")

BALANCERS = (FAST_LANE_NAME, COMPILED_NAME, NGINX_NAME, HAPROXY_NAME)

NGINX_COMPARISON = (FAST_LANE_NAME, COMPILED_NAME, NGINX_NAME)

TLS_CONNECTIONS = 32

HTTP2_CONNECTIONS = 20

PAGE_CONNECTIONS = 64
"""The number of clients in the workloads that fetch whole pages or send bodies."""

DOWNLOAD_CONNECTIONS = 8
"""The number of clients in the workloads that transfer large bodies."""

SHORT_CONNECTIONS = 64
"""The number of clients in the workload that opens a new connection for each request."""

BURST_PAUSE_SECONDS = 0.4
"""The time without traffic between two bursts of POST requests."""

MAX_CONCURRENCY = 4
"""The requests in flight per replica in the `queue` workload. Most of its clients have to wait."""

FOLLOW_UP_SECONDS = 2.0
"""How long clients keep sending requests in the "further requests" variant of the `crowd` workload."""

SLOW_SECONDS, VERY_SLOW_SECONDS = 0.2, 0.5
"""Thresholds for the time to first byte. The `crowd` workload reports the share of clients that exceed each
threshold.
"""


@dataclass(frozen=True)
class BenchmarkOptions:
    """The repetitions, durations and sizes that the benchmark workloads use.

    Args:
        runs: The number of runs per load balancer. The load balancers take turns.
        seconds: The duration of each run.
        connections: The connection counts to test.
        many: The number of connections for the `memory` and `burst` workloads.
        clients: The number of clients for the `crowd` workload.
        kills: The number of replicas to kill in the `kills` workload.
        body: The body size for the `bodies` workload, in MiB.
        log: Receives a progress line after each step.
        builds: Further builds of this project to measure: their names, and the directories that contain their
            `loadbalancer` packages.
        profiles: If set, instructions are counted instead of CPU time, and callgrind's output goes to this
            directory.
        chart: The SVG file for the chart of the `summary` workload, or None to draw none.
    """

    runs: int
    seconds: int
    connections: Sequence[int]
    many: int
    clients: int
    kills: int
    body: int
    log: Callable[[str], None]
    builds: Mapping[str, Path] = field(default_factory=dict)
    profiles: Path | None = None
    chart: Path | None = None


BenchmarkWorkload = Callable[[BenchmarkOptions], list[str]]
"""Runs one benchmark workload and returns its results as lines of Markdown."""


@dataclass(frozen=True)
class ThroughputWorkload:
    """A benchmark workload that measures throughput and CPU time.

    Args:
        title: The caption above the table.
        names: The load balancers to compare.
        connections: The connection counts. If empty, those of the `BenchmarkOptions` apply.
        pause: The seconds without traffic between two turns.
        replica: The replica command. The default is nginx.
        not_modified: For a mix of responses, the share of 304s. Every run is then checked for the same mix.
    """

    title: str
    load: traffic.Traffic
    names: Sequence[str] = BALANCERS
    setup: ComparisonSetup = PLAIN
    connections: Sequence[int] = ()
    pause: float = PAUSE_SECONDS
    replica: Sequence[str] = ()
    not_modified: float | None = None

    def __call__(self, options: BenchmarkOptions) -> list[str]:
        if not self.can_run:
            return [f"{self.title} Not measured: h2load is not installed.", ""]
        if options.profiles is not None:
            return [self.title, "", *self._count_instructions(options, options.profiles)]
        results = self.measure(options, self.names, self.connections or options.connections)
        return [self.title, "", *comparison.format_table(comparison.compute_medians(results))]

    @property
    def can_run(self) -> bool:
        """Whether the load generator is installed. All workloads with TLS use h2load."""
        return not self.setup.tls or shutil.which("h2load") is not None

    def measure(
        self, options: BenchmarkOptions, names: Sequence[str], counts: Sequence[int]
    ) -> list[comparison.ProxyMeasurements]:
        results = comparison.compare_peers(
            options.runs,
            options.seconds,
            counts,
            options.log,
            self.load,
            names,
            self.setup,
            builds=options.builds,
            pause=self.pause,
            replica=self.replica,
        )
        if self.not_modified is not None:
            comparison.check_response_mix(results, self.not_modified)
        return results

    def _count_instructions(self, options: BenchmarkOptions, profiles: Path) -> list[str]:
        lines = ["| | thousands of instructions per request | profile |", "|---|---|---|"]
        names = [name for name in self.names if name in BALANCERS]
        connections = (self.connections or options.connections)[0]
        profiles.mkdir(parents=True, exist_ok=True)
        with (
            tempfile.TemporaryDirectory() as directory,
            running_peers(
                Path(directory),
                names,
                self.setup,
                self.replica,
                builds=options.builds,
                wrapper=instructions.build_wrapper(Path(directory)),
            ) as peers,
        ):
            for peer in peers:
                profile = profiles / f"callgrind.out.{peer.pid}"
                try:
                    count = instructions.count_instructions(
                        peer, self.load, connections, options.seconds, Path(directory), profile
                    )
                except GeneratorTimeoutError as error:
                    options.log(f"{peer.name} was not counted: {error}")
                    lines.append(f"| {peer.name} | not counted: the load generator did not stop | |")
                    continue

                options.log(f"{peer.name}: {count:,.0f} instructions per request")
                lines.append(f"| {peer.name} | {count / 1000:.1f} | {profile.name} |")
        return [*lines, ""]


def _measure_summary(options: BenchmarkOptions) -> list[str]:
    results = {}
    for name, label in SUMMARY_ROWS.items():
        workload = ROWS[name]
        if isinstance(workload, ThroughputWorkload) and workload.can_run:
            options.log(label)
            names = [name for name in workload.names if name in BALANCERS]
            measured = workload.measure(options, names, (workload.connections or options.connections)[:1])
            results[label] = {result.name: result for result in measured}
    lines = summary.format_summary(results)
    if options.chart is not None:
        summary.save_chart(results, options.chart)
        lines += [f"![The ratios of the table as a bar chart]({options.chart.name})", ""]
    return [*lines, *summary.measure_footprint(BALANCERS, options.builds)]


def _measure_caddy_and_traefik(options: BenchmarkOptions) -> list[str]:
    """Compare the builds with Caddy and Traefik. nginx and HAProxy would not fit into the same turns."""
    peers = [name for name, program in caddy_traefik.PROGRAMS.items() if shutil.which(program)]
    notes = [
        f"{name} is not installed, so it is not measured."
        for name in caddy_traefik.PROGRAMS
        if name not in peers
    ]
    if not peers:
        return [" ".join(notes), ""]

    results = {}
    for row in ("varied", "site"):
        workload, label = ROWS[row], SUMMARY_ROWS[row]
        if not (isinstance(workload, ThroughputWorkload) and workload.can_run):
            notes.append(f"h2load is not installed, so {label} is not measured.")
            continue

        options.log(label)
        counts = (workload.connections or options.connections)[:1]
        measured = workload.measure(options, (FAST_LANE_NAME, COMPILED_NAME, *peers), counts)
        results[label] = {result.name: result for result in measured}

    versions = " and ".join(f"{name} {caddy_traefik.read_version(name)}" for name in peers)
    title = f"The CPU time per request of {versions}, divided by ours."
    return [" ".join([title, *notes]), "", *summary.format_peers(results)]


def _measure_connection_burst(options: BenchmarkOptions) -> list[str]:
    lines = [
        f"{options.clients:,} clients connect at once. The table shows the time from connecting to the first "
        f"response byte; {connection_burst.RESPONSE_TIMEOUT_SECONDS:.0f} s means that the client timed out. "
        "*Above* is the share of clients in all runs.",
        "",
        f"| {options.clients:,} clients | then | slowest client, s (median) | slowest of all runs, s "
        f"| above {SLOW_SECONDS} s | above {VERY_SLOW_SECONDS} s |",
        "|---|---|---|---|---|---|",
    ]
    with tempfile.TemporaryDirectory() as directory, running_peers(Path(directory), BALANCERS) as peers:
        for variant, seconds in (("no further requests", 0.0), ("further requests", FOLLOW_UP_SECONDS)):
            waits_by_peer: dict[str, list[list[float]]] = {peer.name: [] for peer in peers}
            for _ in range(options.runs):
                for peer in peers:
                    waits_by_peer[peer.name].append(
                        connection_burst.measure_first_responses(peer, options.clients, seconds)
                    )
                    options.log(f"crowd, {variant}: {peer.name}: {waits_by_peer[peer.name][-1][-1]:.3f} s")
            for name, runs in waits_by_peer.items():
                slowest = [min(run[-1], connection_burst.RESPONSE_TIMEOUT_SECONDS) for run in runs]
                shares = [
                    sum(wait > limit for run in runs for wait in run) / (len(runs) * options.clients)
                    for limit in (SLOW_SECONDS, VERY_SLOW_SECONDS)
                ]
                lines.append(
                    f"| {name} | {variant} | {median(slowest):.3f} | {max(slowest):.3f} "
                    f"| {shares[0]:.1%} | {shares[1]:.1%} |"
                )
    return [*lines, ""]


def _measure_tail_latency(options: BenchmarkOptions) -> list[str]:
    with tempfile.TemporaryDirectory() as directory, running_peers(Path(directory), BALANCERS) as peers:
        rows = latency_memory_bodies.measure_half_load(peers, options.runs, options.seconds, options.log)
    reference = next(row["p99_ms"] for row in rows if row["name"] == NGINX_NAME)
    return [
        "Tail latency; varied traffic.",
        "",
        "| about half of the peak rate | connections | requests/s | × own peak | p99, ms | p99 × nginx |",
        "|---|---|---|---|---|---|",
        *(
            f"| {row['name']} | {row['connections']} | {row['rate']:,.0f} | {row['of_peak']:.2f} "
            f"| {row['p99_ms']:.2f} | {row['p99_ms'] / reference:.2f} |"
            for row in rows
        ),
        "",
    ]


def _measure_kills(options: BenchmarkOptions) -> list[str]:
    lines = [
        f"SIGKILL of one of {replica_kills.REPLICAS} replicas, again after each replacement, "
        f"under a closed loop of {replica_kills.CLIENTS} connections. No process is pinned to a core.",
        "",
        "| replicas | kills | requests | requests/s | failed |",
        "|---|---|---|---|---|",
    ]
    for name, serve_options in replica_kills.REPLICA_OPTIONS.items():
        outcome = uvloop.run(replica_kills.measure_kills(options.kills, serve_options, options.log))
        failed = sum(outcome.errors.values())
        kinds = ", ".join(f"{kind}: {count}" for kind, count in outcome.errors.most_common())
        lines.append(
            f"| {name} | {outcome.kills} | {outcome.requests:,} | {outcome.requests / outcome.seconds:,.0f} "
            f"| {failed}{f' ({kinds})' if kinds else ''} |"
        )
    return [*lines, ""]


def _measure_memory(options: BenchmarkOptions) -> list[str]:
    many = options.many
    with (
        tempfile.TemporaryDirectory() as directory,
        running_peers(Path(directory), (FAST_LANE_NAME, NGINX_NAME)) as peers,
    ):
        rows = latency_memory_bodies.measure_connection_memory(peers, many, many * 6, options.log)
    return [
        "Memory; varied traffic.",
        "",
        f"| {many:,} active connections | failed | memory per connection, KiB |",
        "|---|---|---|",
        *(f"| {row['name']} | {row['failed']} | {row['kib_each']:.1f} |" for row in rows),
        "",
    ]


def _measure_bodies(options: BenchmarkOptions) -> list[str]:
    return _measure_large_bodies(options, "Large bodies.", ComparisonSetup())


def _measure_http2_bodies(options: BenchmarkOptions) -> list[str]:
    return _measure_large_bodies(options, "Large bodies over HTTP/2 with TLS.", ComparisonSetup(tls=True))


def _measure_large_bodies(options: BenchmarkOptions, title: str, setup: ComparisonSetup) -> list[str]:
    if shutil.which("curl") is None:
        return [f"{title} Not measured: curl is not installed.", ""]
    with (
        tempfile.TemporaryDirectory() as directory,
        running_peers(Path(directory), BALANCERS, setup, BULK_REPLICA) as peers,
    ):
        rows = latency_memory_bodies.measure_large_bodies(
            peers, Path(directory), options.body, options.runs, options.log
        )
    nginx = next(row for row in rows if row["name"] == NGINX_NAME)
    return [
        title,
        "",
        f"| body of {options.body:,} MiB | download, MiB/s | × nginx | upload, MiB/s | × nginx |",
        "|---|---|---|---|---|",
        *(
            f"| {row['name']} | {row['down_mib_s']:,.0f} | {row['down_mib_s'] / nginx['down_mib_s']:.2f} "
            f"| {row['up_mib_s']:,.0f} | {row['up_mib_s'] / nginx['up_mib_s']:.2f} |"
            for row in rows
        ),
        "",
    ]


def _with_temporary_folder(measure: Callable[[Path], list[str]]) -> BenchmarkWorkload:
    def row(_effort: BenchmarkOptions) -> list[str]:
        with tempfile.TemporaryDirectory() as folder:
            return [*measure(Path(folder)), ""]

    return row


ROWS: dict[str, BenchmarkWorkload] = {
    "site": ThroughputWorkload(
        "A real site: HTTPS, HTTP/2, a host, an access log, gzip, a rate limit and a browser's headers.",
        traffic.send_as_browser,
        setup=REAL_SITE,
        connections=(HTTP2_CONNECTIONS,),
        not_modified=SITE_NOT_MODIFIED,
    ),
    "site-zstd": ThroughputWorkload(
        "The same site with a current browser's `Accept-Encoding`. nginx and HAProxy respond with gzip.",
        partial(traffic.send_as_browser, codings="gzip, deflate, br, zstd"),
        setup=replace(REAL_SITE, coding=b"zstd"),
        connections=(HTTP2_CONNECTIONS,),
        not_modified=SITE_NOT_MODIFIED,
    ),
    "varied": ThroughputWorkload(
        "Varied traffic: requests differ in path, query and cookie, and responses differ in a header.",
        traffic.send_varied,
        ALL_PEERS,
    ),
    "caddy-traefik": _measure_caddy_and_traefik,
    "trusted-proxies": ThroughputWorkload(
        "Varied traffic from IPv6 clients through a trusted proxy, with a rate limit.",
        traffic.send_through_proxy,
        setup=ComparisonSetup(trusts_proxies=True, limits_rate=True),
        connections=(PAGE_CONNECTIONS,),
    ),
    "closing": ThroughputWorkload(
        "Varied traffic to replicas that close the connection after each response.",
        partial(traffic.send_varied, folder="closing"),
        connections=(PAGE_CONNECTIONS,),
    ),
    "queue": ThroughputWorkload(
        f"Varied traffic that `max-concurrency = {MAX_CONCURRENCY}` queues. nginx has no queue and no limit.",
        traffic.send_varied,
        setup=ComparisonSetup(max_concurrency=MAX_CONCURRENCY),
        connections=(PAGE_CONNECTIONS,),
    ),
    "laden": ThroughputWorkload(
        "Varied traffic with cookie hashing, an access log (to a file) and 100 replicas.",
        traffic.send_varied,
        setup=ALL_FEATURES,
    ),
    "chunks": ThroughputWorkload(
        "Varied traffic with compressed, chunked responses.",
        partial(traffic.send_varied, folder="chunks"),
        connections=(PAGE_CONNECTIONS,),
    ),
    "20k": ThroughputWorkload(
        "Varied traffic with 20 kB responses.",
        partial(traffic.send_varied, folder="20k"),
        connections=(PAGE_CONNECTIONS,),
    ),
    "200k": ThroughputWorkload(
        "Varied traffic with 200 kB responses.",
        partial(traffic.send_varied, folder="200k"),
        connections=(PAGE_CONNECTIONS,),
    ),
    "posts": ThroughputWorkload(
        f"POST requests whose {BODY_BYTES}-byte body arrives 3 ms after the head. The Python "
        "clients limit the throughput, so compare the CPU time.",
        traffic.send_split_posts,
        setup=ComparisonSetup(buffers=True),
        connections=(PAGE_CONNECTIONS,),
    ),
    "post-bursts": ThroughputWorkload(
        f"The same POST requests in bursts of 50 ms, with pauses of {BURST_PAUSE_SECONDS} s.",
        traffic.send_split_posts,
        setup=ComparisonSetup(buffers=True),
        connections=(PAGE_CONNECTIONS,),
        pause=BURST_PAUSE_SECONDS,
    ),
    "buffered-posts": ThroughputWorkload(
        "POST requests whose body follows, with `buffering = on`.",
        traffic.send_split_posts,
        NGINX_COMPARISON,
        BUFFERED,
        (PAGE_CONNECTIONS,),
    ),
    "buffered-uploads": ThroughputWorkload(
        "Uploads of 1 MiB, which both load balancers buffer.",
        traffic.send_uploads,
        NGINX_COMPARISON,
        BUFFERED,
        (DOWNLOAD_CONNECTIONS,),
        replica=BULK_REPLICA,
    ),
    "buffered-downloads": ThroughputWorkload(
        "Downloads of 1 MiB, which both load balancers buffer.",
        traffic.send_downloads,
        NGINX_COMPARISON,
        BUFFERED,
        (DOWNLOAD_CONNECTIONS,),
        replica=BULK_REPLICA,
    ),
    "sparse": ThroughputWorkload(
        "Sparse traffic: one varied request at a time, 1 ms after the previous response.",
        traffic.send_sparse,
        connections=(1,),
    ),
    "named": ThroughputWorkload(
        "Varied traffic to a named service, with an access log (to a file).",
        traffic.send_varied,
        NGINX_COMPARISON,
        ComparisonSetup(named=True, access_log=True),
        (PAGE_CONNECTIONS,),
    ),
    "strip-path": ThroughputWorkload(
        "Varied traffic to a service that strips its path prefix.",
        traffic.send_varied,
        NGINX_COMPARISON,
        ComparisonSetup(named=True, strips=True),
        (PAGE_CONNECTIONS,),
    ),
    "sticky": ThroughputWorkload(
        "Varied traffic with sticky sessions; every response sets the cookie.",
        traffic.send_varied,
        NGINX_COMPARISON,
        ComparisonSetup(sticky=True),
        (PAGE_CONNECTIONS,),
    ),
    "compress": ThroughputWorkload(
        "Varied traffic with 100 different text responses, which the load balancer compresses with gzip.",
        partial(traffic.send_varied, folder="texts"),
        NGINX_COMPARISON,
        ComparisonSetup(compresses=True),
        (PAGE_CONNECTIONS,),
    ),
    "static-2k": ThroughputWorkload(
        "Static files: 1,000 different files of 2 kB. nginx has `sendfile` and `open_file_cache`.",
        partial(traffic.send_varied, folder="static/2k"),
        NGINX_COMPARISON,
        ComparisonSetup(static=True),
        (PAGE_CONNECTIONS,),
    ),
    "static-10m": ThroughputWorkload(
        "Static files: downloads of a 10 MB file. nginx has `sendfile` and `open_file_cache`.",
        partial(traffic.send_varied, folder="static/10m"),
        NGINX_COMPARISON,
        ComparisonSetup(static=True),
        (DOWNLOAD_CONNECTIONS,),
    ),
    "crowd": _measure_connection_burst,
    "burst": lambda options: request_burst.measure_bursts(
        list_peers(options.builds), options.many, options.runs, options.log
    ),
    "logging": lambda options: logging_replicas.measure_logging(
        list_peers(options.builds), options.runs, options.log
    ),
    "tail": _measure_tail_latency,
    "tls": ThroughputWorkload(
        "HTTP/1.1 over TLS; each request has a different path and query (h2load).",
        traffic.send_with_h2load,
        setup=WITH_TLS,
        connections=(TLS_CONNECTIONS,),
    ),
    "http2": ThroughputWorkload(
        f"HTTP/2 over TLS, {traffic.STREAMS_PER_CONNECTION} concurrent streams per connection; each request "
        "has a different path and query (h2load).",
        traffic.send_http2,
        setup=WITH_TLS,
        connections=(HTTP2_CONNECTIONS,),
    ),
    "http2-posts": ThroughputWorkload(
        f"HTTP/2 over TLS with {BODY_BYTES}-byte request bodies, {traffic.STREAMS_PER_CONNECTION} "
        "concurrent streams per connection (h2load).",
        traffic.send_http2_posts,
        setup=WITH_TLS,
        connections=(HTTP2_CONNECTIONS,),
    ),
    "http2-post-bursts": ThroughputWorkload(
        f"The same HTTP/2 requests in bursts of 50 ms, with pauses of {BURST_PAUSE_SECONDS} s.",
        traffic.send_http2_posts,
        setup=WITH_TLS,
        connections=(HTTP2_CONNECTIONS,),
        pause=BURST_PAUSE_SECONDS,
    ),
    "grpc": ThroughputWorkload(
        f"Unary gRPC calls over TLS with short messages, {traffic.STREAMS_PER_CONNECTION} concurrent "
        "streams per connection. h2load is the client and nginx the server, because grpcio would use more "
        "CPU time than the load balancer.",
        traffic.send_grpc_calls,
        NGINX_COMPARISON,
        ComparisonSetup(tls=True, grpc=True),
        (HTTP2_CONNECTIONS,),
    ),
    "short": ThroughputWorkload(
        "Short connections: each carries one varied request.",
        traffic.send_without_keep_alive,
        connections=(SHORT_CONNECTIONS,),
    ),
    "kills": _measure_kills,
    "memory": _measure_memory,
    "bodies": _measure_bodies,
    "http2-bodies": _measure_http2_bodies,
    "control-plane": _with_temporary_folder(operational_costs.measure_control_plane),
    "idle-services": _with_temporary_folder(operational_costs.measure_idle_services),
    "idle-applications": _with_temporary_folder(operational_costs.measure_idle_applications),
    "passwords": _with_temporary_folder(operational_costs.measure_passwords),
    "unread-downloads": _with_temporary_folder(unread_downloads.measure_unread_downloads),
    "image-push": _with_temporary_folder(operational_costs.measure_image_push),
    "deploy": lambda options: deployments.measure_deployments(options.runs, options.log, options.builds),
    "large-folder": lambda options: large_deployments.measure_folder(options.log, options.builds),
    "large-site": lambda options: large_deployments.measure_site(options.log, options.builds),
    "large-rollout": lambda options: large_deployments.measure_rollouts(
        options.runs, options.log, options.builds
    ),
}
"""The workloads that `make bench` measures by default, in the order in which the report lists them."""

SUMMARY_ROWS = {
    "site": "a real site",
    "site-zstd": "a real site, with zstd",
    "varied": "varied GETs",
    "trusted-proxies": "behind a CDN",
    "queue": "queued requests",
    "closing": "the replica closes each connection",
    "tls": "HTTP/1.1 over TLS",
    "http2": "HTTP/2 over TLS, GETs",
    "http2-posts": "HTTP/2 over TLS, POSTs",
    "http2-post-bursts": "HTTP/2 POSTs in bursts",
    "posts": "POSTs whose body follows",
    "post-bursts": "POSTs in bursts",
    "buffered-posts": "buffered POSTs",
    "buffered-uploads": "buffered uploads of 1 MiB",
    "buffered-downloads": "buffered downloads of 1 MiB",
    "sparse": "one request at a time",
    "static-2k": "static file of 2 kB",
    "static-10m": "static file of 10 MB",
    "short": "one request per connection",
    "200k": "responses of 200 kB",
}
"""The workloads that `summary` measures, with their labels in its table and chart."""

EXTRA_ROWS: dict[str, BenchmarkWorkload] = {
    "summary": _measure_summary,
    "edit": lambda options: deployments.measure_deployments(
        options.runs, options.log, options.builds, with_compose=False
    ),
    "identical": ThroughputWorkload(
        "Identical traffic: all requests are the same, and responses differ only in their date.",
        traffic.send_identical,
        ALL_PEERS,
    ),
    "cookie": ThroughputWorkload("Varied traffic with cookie hashing.", traffic.send_varied, setup=BY_COOKIE),
    "log": ThroughputWorkload(
        "Varied traffic, with an access log (to a file).", traffic.send_varied, setup=WITH_ACCESS_LOG
    ),
    "hundred": ThroughputWorkload(
        "Varied traffic, with 100 replicas.", traffic.send_varied, setup=HUNDRED_REPLICAS
    ),
}
"""Workloads that run only if `--only` names them. `summary` puts the `SUMMARY_ROWS` into one table.
`edit` is `deploy` without the Compose projects. `identical` repeats one request, which is the best case. The
others each measure one feature of the `laden` workload: cookie hashing, an access log or 100 replicas.
"""
