"""Measures how much CPU time a load balancer spends on the line that a replica prints for each request."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import median

from analysis.bench import common_servers
from analysis.bench.compared_proxies import ComparedProxy, running_alone
from analysis.bench.comparison import REFERENCE_NAMES, ComparisonError

REQUESTS_PER_SECOND, CONNECTIONS, RUN_SECONDS = 1000, 10, 2

SETTLE_SECONDS = 0.5
"""How long a run continues after its last request, so that it includes the storing of the last lines."""

DOCKERFILE = """
FROM python:3.15-slim
COPY common_servers.py /
ENV BENCH_HOST=0.0.0.0
CMD ["python", "/common_servers.py", "minimal"]
"""


def measure_logging(peers: Mapping[str, Path | None], runs: int, log: Callable[[str], None]) -> list[str]:
    """Measure each load balancer of `list_peers`, and return a Markdown table."""
    if not shutil.which("h2load"):
        return ["Replicas that log were not measured, because h2load is not installed.", ""]

    rows = []
    for name, folder in peers.items():
        with running_alone(name, folder, (sys.executable, common_servers.__file__, "minimal")) as peer:
            rows.append(_measure_row(peer, "processes", runs))
        log(rows[-1])

    with _temporary_image() as image:
        for name, folder in peers.items():
            if image and name not in REFERENCE_NAMES:
                with running_alone(name, folder, image=image) as peer:
                    rows.append(_measure_row(peer, "containers", runs))
                log(rows[-1])

    return [
        f"Replicas that log: the CPU time for a request at {REQUESTS_PER_SECOND:,} requests per second, in "
        f"alternating runs of {RUN_SECONDS} s. No process is pinned to a core. nginx and HAProxy collect no "
        "output from their replicas." + ("" if image else " Docker could not build the containers' image."),
        "",
        "| load balancer | replicas | silent, µs | with a line, µs | ratio |",
        "|---|---|--:|--:|--:|",
        *rows,
        "",
    ]


def _measure_row(peer: ComparedProxy, replicas: str, runs: int) -> str:
    _measure_cpu(peer, common_servers.LOGGED_PATH)  # The first line creates the file for the output.

    silent, logged = [], []
    for _ in range(runs):
        silent.append(_measure_cpu(peer, "/silent"))
        logged.append(_measure_cpu(peer, common_servers.LOGGED_PATH))

    ratio = median(with_line / without for with_line, without in zip(logged, silent, strict=True))
    return f"| {peer.name} | {replicas} | {median(silent):.0f} | {median(logged):.0f} | {ratio:.2f} |"


def _measure_cpu(peer: ComparedProxy, path: str) -> float:
    """Return the microseconds of CPU time for a request to `path`."""
    count = REQUESTS_PER_SECOND * RUN_SECONDS
    options = ["--h1", f"-c{CONNECTIONS}", f"--rps={REQUESTS_PER_SECOND / CONNECTIONS}", f"-n{count}"]

    before = peer.exact_cpu_seconds()
    report = subprocess.check_output(["h2load", *options, peer.url(path)], text=True, timeout=60)
    if f" {count} 2xx" not in report:
        raise ComparisonError(f"requests to {peer.name} failed:\n{report}")

    time.sleep(SETTLE_SECONDS)
    return (peer.exact_cpu_seconds() - before) / count * 1e6


@contextlib.contextmanager
def _temporary_image() -> Iterator[str]:
    """Yield the name of an image of the replica, or an empty string if Docker cannot build it."""
    image = f"loadbalancer-bench-logging:{os.getpid()}"
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(common_servers.__file__, folder)
        Path(folder, "Dockerfile").write_text(DOCKERFILE)
        try:
            subprocess.run(["docker", "build", "--tag", image, folder], capture_output=True, check=True)
        except (OSError, subprocess.CalledProcessError):
            image = ""

    try:
        yield image
    finally:
        if image:
            subprocess.run(["docker", "rmi", image], capture_output=True, check=False)
