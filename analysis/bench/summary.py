"""The summary table of the benchmark, and its chart."""

import resource
import socket
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from analysis.bench.compared_proxies import (
    COMPILED_NAME,
    FAST_LANE_NAME,
    HAPROXY_NAME,
    NGINX_NAME,
    ComparedProxy,
    ComparisonSetup,
    running_peers,
)
from analysis.bench.comparison import REFERENCE_NAMES, ProxyMeasurements, compute_cpu_ratios, format_size

Results = Mapping[str, Mapping[str, ProxyMeasurements]]
"""The measurements by kind of traffic and by load balancer."""

LABELS = {COMPILED_NAME: "default install", FAST_LANE_NAME: "pure Python"}

IDLE_CONNECTIONS, POST_BYTES = 300, 60_000
"""The number of TLS connections whose memory is measured, and the size of the body that each has sent."""

HELP_RUNS = 5


def format_summary(results: Results) -> list[str]:
    """Return a Markdown table of CPU time ratios. The first build is compared with nginx and HAProxy, and the
    others with nginx.
    """
    first, *others = _list_builds(results)
    titles = [f"{_label(first)}: nginx ÷ ours", "HAProxy ÷ ours"]
    titles += [f"{_label(name)}: nginx ÷ ours" for name in others]
    titles += ["µs: ours, nginx, HAProxy", "body bytes", "failures"]
    lines = [f"| Traffic | {' | '.join(titles)} |", "|---" * (len(titles) + 1) + "|"]
    for traffic, by_name in results.items():
        ratios = compute_cpu_ratios(by_name[first], NGINX_NAME)
        cells = [f"**{median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f})"]
        for name, reference in [(first, HAPROXY_NAME), *((name, NGINX_NAME) for name in others)]:
            ratio = _compute_ratio(by_name, name, reference)
            cells.append("—" if ratio is None else f"{ratio:.2f}")
        times = [by_name[name].cpu if name in by_name else [] for name in (first, NGINX_NAME, HAPROXY_NAME)]
        cells.append(", ".join(f"{median(cpu):.0f}" if cpu else "—" for cpu in times))
        sizes = [by_name[name].body_bytes for name in (first, NGINX_NAME, HAPROXY_NAME) if name in by_name]
        cells.append(", ".join(map(format_size, sizes)) if any(sizes[0]) else "—")
        cells.append(str(sum(result.failures for result in by_name.values())))
        lines.append(f"| {traffic} | {' | '.join(cells)} |")
    return [*lines, ""]


def format_peers(results: Results) -> list[str]:
    """Return a Markdown table with a row for each load balancer and kind of traffic. The rows of the other
    products have their CPU time divided by that of each build.
    """
    builds = _list_builds(results)
    titles = [*(f"÷ {_label(build)}" for build in builds), "µs", "memory, MiB", "body bytes", "failures"]
    lines = [f"| Traffic | Load balancer | {' | '.join(titles)} |", "|---" * (len(titles) + 2) + "|"]

    for traffic, by_name in results.items():
        for name, result in by_name.items():
            cells = [traffic, _label(name)]
            for build in builds:
                ratios = [] if name in builds else compute_cpu_ratios(by_name[build], name)
                cells.append(
                    f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else "—"
                )

            cells += [f"{median(result.cpu):.0f}", f"{result.memory:.0f}"]
            cells += [format_size(result.body_bytes), str(result.failures)]
            lines.append(f"| {' | '.join(cells)} |")
    return [*lines, ""]


def save_chart(results: Results, file: Path) -> None:
    """Draw the ratios of the first build to nginx and HAProxy as an SVG bar chart."""
    from analysis import plots  # matplotlib is optional.

    build = _list_builds(results)[0]
    title = f"Their CPU time per request divided by ours ({_label(build)}; longer is better)"
    figure, (axes,) = plots.create_panels(1, 1, title, height=0.42 * len(results) + 0.5)
    for offset, reference in ((-0.2, NGINX_NAME), (0.2, HAPROXY_NAME)):
        ratios = {
            row + offset: ratio
            for row, by_name in enumerate(results.values())
            if (ratio := _compute_ratio(by_name, build, reference)) is not None
        }
        if ratios:
            bars = axes.barh([*ratios], [*ratios.values()], height=0.38, label=reference)
            axes.bar_label(bars, fmt="%.2f", fontsize=8, padding=2)
    axes.axvline(1.0, color="black", linewidth=0.8, zorder=0.9)
    axes.set_yticks(range(len(results)), [*results])
    axes.invert_yaxis()
    axes.grid(axis="y", visible=False)
    figure.legend(loc="outside lower center", ncols=2)
    figure.savefig(file, metadata={"Date": None}, facecolor="white")


def measure_footprint(names: Sequence[str], builds: Mapping[str, Path]) -> list[str]:
    """Measure the memory of an idle TLS connection and the CPU time of `--help`. Return lines of Markdown."""
    with (
        tempfile.TemporaryDirectory() as directory,
        running_peers(Path(directory), names, ComparisonSetup(tls=True), builds=builds) as peers,
    ):
        sizes = [f"{_measure_idle_tls(peer):.0f} KiB ({_label(peer.name)})" for peer in peers]
    return [
        f"After a POST of {POST_BYTES // 1000} kB, an idle TLS connection uses {', '.join(sizes)}. "
        f"`loadbalancer --help` takes {median(_time_help() for _ in range(HELP_RUNS)):.2f} s of CPU time.",
        "",
    ]


def _measure_idle_tls(peer: ComparedProxy) -> float:
    """Return the growth of a load balancer's memory for each idle connection, in KiB."""
    request = b"POST /items/1 HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: %d\r\n\r\n" % POST_BYTES
    context = ssl._create_unverified_context()  # The certificate was made for this run.
    before = peer.memory()
    with ExitStack() as connections:
        for _ in range(IDLE_CONNECTIONS):
            sock = socket.create_connection(("127.0.0.1", peer.port), timeout=30)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tls = connections.enter_context(context.wrap_socket(sock))
            tls.sendall(request + bytes(POST_BYTES))
            assert tls.recv(4096).startswith(b"HTTP/1.1 200"), peer.name
        return (peer.memory() - before) * 1024 / IDLE_CONNECTIONS


def _time_help() -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    # An installed package has cached bytecode.
    command = ["env", "-u", "PYTHONDONTWRITEBYTECODE", sys.executable, "-m", "loadbalancer", "--help"]
    subprocess.run(command, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _list_builds(results: Results) -> list[str]:
    """Return the names of the measured builds of this project, with the compiled one first."""
    names = dict.fromkeys(name for by_name in results.values() for name in by_name)
    builds = [name for name in names if name not in REFERENCE_NAMES]
    return sorted(builds, key=lambda name: name != COMPILED_NAME)


def _compute_ratio(by_name: Mapping[str, ProxyMeasurements], name: str, reference: str) -> float | None:
    if name not in by_name or reference not in by_name:
        return None
    return median(compute_cpu_ratios(by_name[name], reference))


def _label(name: str) -> str:
    return LABELS.get(name, name)
