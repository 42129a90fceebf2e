"""Measures HTTP/3 for `results/bench/features.md`.

Run it as `python -m analysis.bench.http3 cpu|idle|page`.

All load goes to loopback or to a dedicated network namespace. `page` requires root and Chromium.
"""

import argparse
import asyncio
import fcntl
import os
import random
import re
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import uvloop
from aioquic.asyncio.protocol import QuicConnectionProtocol
from aioquic.asyncio.server import serve
from aioquic.h3.connection import H3Connection
from aioquic.h3.events import HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import ProtocolNegotiated, QuicEvent
from playwright.async_api import Browser, async_playwright

from analysis.harness.chromium import CHROMIUM_ARGUMENTS, TOLERANT_HEARTBEATS, find_chromium
from analysis.harness.http3_client import Fields, Http3Client, connect_http3, write_chromium_certificate
from analysis.harness.load_balancer import LoadBalancer, free_port, replica_command
from loadbalancer.net import fd_limit

MODULE_COMMAND = (sys.executable, "-m", "analysis.bench.http3")
SERVER_ADDRESS, CLIENT_ADDRESS = "198.18.0.1", "198.18.0.2"
"""Addresses from the range reserved for benchmarks (RFC 2544)."""

BROWSER_HEADERS = [
    (b"user-agent", b"Mozilla/5.0 (Linux; Android 10; K) AppleWebKit/537.36 Chrome/140.0.0.0 Mobile Safari"),
    (b"accept", b"*/*"),
    (b"accept-encoding", b"gzip, deflate, br, zstd"),
]


def create_load_balancer(file: str, *options: str) -> LoadBalancer:
    https = ("--tls-cert", file, "--tls-key", file, "--http3")
    return LoadBalancer(
        "--command", replica_command("pages"), *https, *TOLERANT_HEARTBEATS, *options, replicas=2
    )


# CPU time per request


async def serve_with_aioquic(port: int, file: str, head: Fields, body: bytes) -> None:
    """Serve a fixed HTTP/3 response with aioquic alone, as a baseline for the load balancer's CPU time."""

    class FixedResponseProtocol(QuicConnectionProtocol):
        http: H3Connection | None = None

        def quic_event_received(self, event: QuicEvent) -> None:
            if isinstance(event, ProtocolNegotiated):
                self.http = H3Connection(self._quic)
            for h3_event in self.http.handle_event(event) if self.http else ():
                if self.http and isinstance(h3_event, HeadersReceived):
                    self.http.send_headers(h3_event.stream_id, [*head])
                    self.http.send_data(h3_event.stream_id, body, True)

    options = QuicConfiguration(alpn_protocols=["h3"], is_client=False)
    options.load_cert_chain(file + ".crt", file)
    await serve("127.0.0.1", port, configuration=options, create_protocol=FixedResponseProtocol)
    await asyncio.sleep(600)


def read_cpu_seconds(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


async def measure_request_cost(port: int, pid: int, streams: int, seconds: float) -> float:
    """Send HTTP/3 GET requests on 100 connections, `streams` at a time on each. Return the CPU microseconds
    that the server process `pid` spends per request.
    """
    rng, completed = random.Random(1), 0

    async def send_requests(client: Http3Client, until: float) -> None:
        nonlocal completed
        while time.monotonic() < until:
            fields = [*BROWSER_HEADERS, (b"cookie", b"session=%x" % rng.getrandbits(64))]
            response = await client.request(f"/item/{rng.randrange(10**6)}", fields=fields)
            assert client.exchanges.pop(response.stream).status == 200
            completed += 1

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect_http3(port)) for _ in range(100)]
        for duration in (0.5, seconds):
            before, completed, until = read_cpu_seconds(pid), 0, time.monotonic() + duration
            await asyncio.gather(*(send_requests(client, until) for client in clients * streams))
        return 1e6 * (read_cpu_seconds(pid) - before) / completed


def benchmark_cpu(file: str, runs: int) -> None:
    async def fetch_sample_response(port: int) -> tuple[Fields, bytes]:
        async with connect_http3(port) as client:
            response = await client.request("/item/1")
            return [*response.head.items()], response.body

    Path(file + ".crt").write_text("".join(re.findall("(?s)-----BEGIN CERT.*", Path(file).read_text())))
    with create_load_balancer(file) as lb:
        port, response = free_port(), uvloop.run(fetch_sample_response(lb.port))
        if not (library_pid := os.fork()):
            uvloop.run(serve_with_aioquic(port, file, *response))
            os._exit(0)
        try:
            for pid in (library_pid, lb.process.pid):
                os.sched_setaffinity(pid, {0})
            os.sched_setaffinity(0, {1})
            for streams in (1, 6):
                peers = ((lb.port, lb.process.pid), (port, library_pid))
                pairs = [
                    [uvloop.run(measure_request_cost(*peer, streams, 3)) for peer in peers]
                    for _ in range(runs)
                ]
                balancer_cost, library_cost = (statistics.median(costs) for costs in zip(*pairs, strict=True))
                ratios = sorted(round(balancer / other, 2) for balancer, other in pairs)
                print(
                    f"{streams} streams: {balancer_cost:.0f} µs, bare aioquic {library_cost:.0f} µs; ratios "
                    f"{ratios}"
                )
        finally:
            os.kill(library_pid, 9)


# Memory of idle connections


def benchmark_idle_memory(file: str, runs: int) -> None:
    def memory() -> float:
        return (
            int(re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{lb.process.pid}/status").read_text())[0]) / 1024
        )

    async def open_connections() -> None:
        async with AsyncExitStack() as stack:
            for _ in range(5000):
                client = await stack.enter_async_context(connect_http3(lb.port, idle_timeout=600))
                assert (await client.request("/item/1", fields=BROWSER_HEADERS)).status == 200
            assert b'lb_connections{kind="http3"} 5000' in (await client.request("/lb/metrics")).body
            print(f"5,000 connections: {memory():.0f} MiB, {(memory() - before) * 1024 / 5000:.0f} KiB each")

    fd_limit.raise_fd_limit()
    with create_load_balancer(file, "--idle-timeout", "600", "--admin-guests") as lb:
        before = memory()
        print(f"no connection: {before:.0f} MiB")
        for _ in range(runs):
            uvloop.run(open_connections())


# Page load time on a lossy network


async def run_lossy_link(delay: float, loss: float) -> None:
    """Emulate a lossy network by forwarding packets between two new TUN interfaces. Each packet is dropped
    with probability `loss`, or else delayed by `delay` seconds.
    """
    loop, rng = asyncio.get_running_loop(), random.Random(1)
    interfaces = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]

    def forward(source: int, target: int) -> None:
        packet = os.read(source, 2048)
        if rng.random() >= loss:
            loop.call_later(delay, os.write, target, packet)

    for name, source, target in zip((b"near", b"far"), interfaces, interfaces[::-1], strict=True):
        fcntl.ioctl(source, 0x400454CA, struct.pack("16sH", name, 0x1001))  # TUNSETIFF, raw IP packets
        loop.add_reader(source, forward, source, target)
    print(flush=True)
    await asyncio.sleep(3600)


async def measure_page_load(browser: Browser, url: str, protocol: str) -> float:
    """Load `url` in a new browser context, and return the load time in ms. A new context has no cache, open
    connections or TLS session tickets.
    """
    context = await browser.new_context()
    page = await context.new_page()
    await page.goto(url, timeout=60_000)
    assert await page.evaluate("[document.scripts.length - ran.length, protocols()]") == [1, [protocol]]
    loaded = await page.evaluate("performance.getEntriesByType('navigation')[0].loadEventStart")
    await context.close()
    return float(loaded)


async def compare_page_loads(port: int, trust: str, runs: int) -> None:
    choices = {"h2": "--disable-quic", "h3": f"--origin-to-force-quic-on={SERVER_ADDRESS}:{port}"}
    common_arguments = [
        *(argument for argument in CHROMIUM_ARGUMENTS if argument != "--disable-quic"),
        trust,
        "--no-proxy-server",
    ]
    async with async_playwright() as playwright:
        launch = partial(playwright.chromium.launch, executable_path=find_chromium())
        browsers = {
            protocol: await launch(args=[*common_arguments, flag]) for protocol, flag in choices.items()
        }
        times: dict[str, list[float]] = {protocol: [] for protocol in choices}
        for _ in range(runs):
            for protocol, browser in browsers.items():
                times[protocol].append(
                    await measure_page_load(browser, f"https://{SERVER_ADDRESS}:{port}/", protocol)
                )
    for protocol, durations in times.items():
        quartiles = ", ".join(f"{quartile:.0f}" for quartile in statistics.quantiles(durations))
        print(f"{protocol}: quartiles {quartiles} ms, worst {max(durations):.0f} ms")


def benchmark_page_load(file: str, trust: str, arguments: Any) -> None:
    """Print the page load times over HTTP/2 and HTTP/3 on an emulated lossy network.

    The calling process must have its own network namespace. The load balancer is started in a second
    namespace.
    """
    lb = create_load_balancer(file, "--host", "0.0.0.0")
    lb.wrap("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
    with lb, subprocess.Popen([*MODULE_COMMAND, "line", *sys.argv[2:]], stdout=subprocess.PIPE) as link:
        try:
            assert link.stdout is not None
            link.stdout.readline()
            far = f"nsenter --net --target {lb.process.pid} ip"
            for command in (
                *("ip link set lo up", f"ip link set far netns {lb.process.pid}"),
                *(f"ip address add {CLIENT_ADDRESS}/30 dev near", "ip link set near up"),
                *(f"{far} address add {SERVER_ADDRESS}/30 dev far", f"{far} link set far up"),
                f"{far} route replace 198.18.0.0/30 dev far congctl {arguments.tcp}",
            ):
                subprocess.run(command.split(), check=True)
            asyncio.run(compare_page_loads(lb.port, trust, arguments.runs or 20))
        finally:
            link.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("cpu", "idle", "page", "page-here", "line"))
    parser.add_argument("--runs", type=int)
    parser.add_argument("--round-trip", type=float, default=50, help="round-trip time in ms")
    parser.add_argument("--loss", type=float, default=2, help="packet loss in each direction, in percent")
    parser.add_argument("--tcp", default="cubic", help="TCP congestion control algorithm of the server")
    arguments = parser.parse_args()
    if arguments.what == "page":
        os.execvp("unshare", ["unshare", "--net", *MODULE_COMMAND, "page-here", *sys.argv[2:]])
    if arguments.what == "line":
        asyncio.run(run_lossy_link(arguments.round_trip / 2000, arguments.loss / 100))
        return
    with tempfile.TemporaryDirectory() as folder:
        trust = write_chromium_certificate(file := f"{folder}/certificate.pem", SERVER_ADDRESS)
        if arguments.what == "cpu":
            benchmark_cpu(file, arguments.runs or 5)
        elif arguments.what == "idle":
            benchmark_idle_memory(file, arguments.runs or 2)
        else:
            benchmark_page_load(file, trust, arguments)


if __name__ == "__main__":
    main()
