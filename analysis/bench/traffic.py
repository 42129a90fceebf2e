"""The benchmark's traffic patterns, and wrappers for the load generators that send them.

In varied traffic, as in real traffic, each request has a different path, query and cookie, and each response
has a different header. In identical traffic, all requests are the same.
"""

import math
import random
import re
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from analysis.bench.compared_proxies import ComparedProxy
from analysis.bench.posts import BODY_BYTES
from analysis.bench.turns import run_generator

WRK_SCRIPT = Path(__file__).with_name("varied.lua")
"""The wrk script that gives each request a different path, query and cookie."""

COOKIE = "sid"
"""The name of the cookie that has a different value in each request."""

MILLISECONDS_PER_UNIT = {"us": 0.001, "ms": 1.0, "s": 1000.0}
"""Maps each time unit in wrk's output to its length in milliseconds."""

URL_COUNT = 10_000
"""The number of distinct URLs that h2load cycles through."""

STREAMS_PER_CONNECTION = 10
"""Concurrent requests per HTTP/2 connection."""

SITE_FOLDERS = tuple(
    f"/site/{name}"
    for name in ("pages", "data", "images", "cached", "items", "data", "images", "cached", "items", "data")
)
"""The folders that the requests to a real site cycle through. `nginx_replicas` defines their responses."""

_COOKIE_LENGTHS = {"_ga": 28, "_gid": 28, "_fbp": 36, "csrftoken": 64, "sessionid": 32, "consent": 180}

BROWSER_HEADERS = (
    'sec-ch-ua: "Google Chrome";v="131", "Chromium";v="131", "Not_A Brand";v="24"',
    "sec-ch-ua-mobile: ?0",
    'sec-ch-ua-platform: "Windows"',
    "user-agent: Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) "
    "Chrome/131.0.0.0 Safari/537.36",
    "accept: */*",
    "sec-fetch-site: same-origin",
    "sec-fetch-mode: cors",
    "sec-fetch-dest: empty",
    "referer: https://shop.test/products/17",
    "accept-language: en-US,en;q=0.9",
    *(
        f"cookie: {name}={random.Random(name).randbytes(length // 2).hex()}"
        for name, length in _COOKIE_LENGTHS.items()
    ),
)
"""The headers of a browser's HTTP/2 request, except for `Accept-Encoding`."""


@dataclass(frozen=True)
class TrafficResult:
    """The result of one run of a load generator against one load balancer.

    Args:
        requests: The number of completed requests.
        rate: Completed requests per second.
        p99: The 99th latency percentile in milliseconds, or NaN if the load generator does not report it.
        failures: The total of 4xx and 5xx responses, connection errors and timeouts.
        body_bytes: The total size of the response bodies, or 0 if the load generator does not report it.
        not_modified: The number of 304 responses, or 0 if the load generator does not report it.
    """

    requests: int
    rate: float
    p99: float
    failures: int
    body_bytes: int = 0
    not_modified: int = 0


Traffic = Callable[[ComparedProxy, int, int], TrafficResult]
"""A function that sends requests to one load balancer. Its arguments are the load balancer, the connection
count and the duration in seconds.
"""


def send_varied(
    peer: ComparedProxy, connections: int, seconds: int, folder: str = "items", variant: str = ""
) -> TrafficResult:
    """Send requests that differ in path, query and cookie, on keep-alive connections. `folder` is the first
    path segment, and `WRK_SCRIPT` lists the variants.
    """
    return _run_wrk(
        connections, seconds, ["-s", str(WRK_SCRIPT), peer.url("/"), "--", _random_start(), folder, variant]
    )


def send_without_keep_alive(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send requests that differ in path, query and cookie, each on a new connection."""
    return send_varied(peer, connections, seconds, variant="close")


def send_sparse(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send varied requests on keep-alive connections, each of which waits 1 ms after every response."""
    return send_varied(peer, connections, seconds, variant="sparse")


def send_through_proxy(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send varied requests as a CDN does, with the forwarding headers of many IPv6 clients."""
    return send_varied(peer, connections, seconds, variant="proxied")


def send_identical(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send identical requests on keep-alive connections."""
    return _run_wrk(connections, seconds, [peer.url("/home")])


def send_with_h2load(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send HTTP/1.1 requests with distinct paths and queries on keep-alive connections."""
    return _run_h2load(peer, connections, seconds, "--h1")


def send_http2(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send multiplexed HTTP/2 requests with distinct paths and queries."""
    return _run_h2load(peer, connections, seconds, f"-m{STREAMS_PER_CONNECTION}")


def send_as_browser(
    peer: ComparedProxy, connections: int, seconds: int, codings: str = "gzip, deflate"
) -> TrafficResult:
    """Send multiplexed HTTP/2 requests with a browser's headers, for the pages, data and images of a site."""
    headers = [f"--header={header}" for header in (*BROWSER_HEADERS, f"accept-encoding: {codings}")]
    return _run_h2load(
        peer, connections, seconds, f"-m{STREAMS_PER_CONNECTION}", *headers, folders=SITE_FOLDERS
    )


def send_http2_posts(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send multiplexed HTTP/2 POST requests with a body of `BODY_BYTES` bytes."""
    with tempfile.NamedTemporaryFile() as body:
        body.write(b"x" * BODY_BYTES)
        body.flush()
        return _run_h2load(peer, connections, seconds, f"-m{STREAMS_PER_CONNECTION}", "-d", body.name)


def send_split_posts(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send POST requests whose short body follows in a separate packet, on keep-alive connections."""
    program = ["-m", "analysis.bench.posts", str(peer.port), str(connections), str(seconds)]
    done, failed = map(int, run_generator(seconds, sys.executable, *program).split())
    return TrafficResult(done, done / seconds, math.nan, failed)


def send_uploads(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Upload bodies of 1 MiB to a `bulk_replica`, on keep-alive connections."""
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        print('wrk.method = "PUT"; wrk.body = string.rep("x", 1024 * 1024)', file=script, flush=True)
        return _run_wrk(connections, seconds, ["-s", script.name, peer.url("/upload")])


def send_downloads(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Download bodies of 1 MiB from a `bulk_replica`, on keep-alive connections."""
    return _run_wrk(connections, seconds, [peer.url("/big/1")])


def send_grpc_calls(peer: ComparedProxy, connections: int, seconds: int) -> TrafficResult:
    """Send multiplexed unary gRPC calls with a short message in each direction."""
    with tempfile.NamedTemporaryFile() as message:
        message.write(b"\0\0\0\0\x10" + b"x" * 16)
        message.flush()
        headers = ("-H", "content-type: application/grpc", "-H", "te: trailers")
        return _run_h2load(
            peer,
            connections,
            seconds,
            f"-m{STREAMS_PER_CONNECTION}",
            "-d",
            message.name,
            *headers,
            folders=["/calls/Test"],
        )


def _run_h2load(
    peer: ComparedProxy, connections: int, seconds: int, *options: str, folders: Sequence[str] = ("/items",)
) -> TrafficResult:
    # The last two digits of a path select the body. A client may get through only a few dozen paths, so every
    # run starts with the same bodies, and a stride spreads them over all 100.
    first = 100 * random.randrange(10_000)
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as urls:
        for number in range(first, first + URL_COUNT):
            folder = folders[number % len(folders)]
            print(peer.url(f"{folder}/{37 * number:02}?page={number % 1000}"), file=urls)
        urls.flush()
        load = ("-t1", f"-c{connections}", f"-D{seconds}")
        text = run_generator(seconds, "h2load", *options, *load, "-i", urls.name)
    rate = float(re.findall(r"finished in .*?, ([\d.]+) req/s", text)[0])
    done, failed = re.findall(r" (\d+) done, \d+ succeeded, (\d+) failed", text)[0]
    bad = sum(map(int, re.findall(r"(\d+) [45]xx", text)))
    body_bytes = int(re.findall(r"\((\d+)\) data", text)[0])
    not_modified = int(re.findall(r"(\d+) 3xx", text)[0])
    return TrafficResult(int(done), rate, math.nan, max(int(failed), bad), body_bytes, not_modified)


def build_request(number: int, host: str, path: str = "") -> bytes:
    """Build a request whose query and cookie vary with `number`. If `path` is empty, the path varies too."""
    return (
        f"GET {path or f'/items/{number}'}?page={number} HTTP/1.1\r\nHost: {host}\r\n"
        "User-Agent: Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0\r\n"
        "Accept: text/html,*/*;q=0.8\r\nAccept-Language: en\r\nAccept-Encoding: gzip, deflate\r\n"
        f"Cookie: theme=dark; {COOKIE}={number:09}\r\n\r\n"
    ).encode()


def _random_start() -> str:
    """Return a random first request number, so that two runs do not send the same requests."""
    return str(random.randrange(1_000_000_000))


def _run_wrk(connections: int, seconds: int, rest: Sequence[str]) -> TrafficResult:
    text = run_generator(seconds, "wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", *rest)
    value, unit = re.findall(r"99%\s+([\d.]+)(us|ms|s)", text)[0]
    counts = re.findall(
        r"Non-2xx or 3xx responses: (\d+)|connect (\d+), read (\d+), write (\d+), timeout (\d+)", text
    )
    return TrafficResult(
        requests=int(re.findall(r"(\d+) requests in", text)[0]),
        rate=float(re.findall(r"Requests/sec:\s+([\d.]+)", text)[0]),
        p99=float(value) * MILLISECONDS_PER_UNIT[unit],
        failures=sum(int(count or 0) for groups in counts for count in groups),
    )
