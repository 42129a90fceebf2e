"""Counts the instructions that a load balancer executes in user space for each request, with callgrind.

The count leaves out the kernel, and depends much less than CPU time on what else the machine is doing. It
becomes inexact if the machine is so busy that a run completes only a few hundred requests.
"""

import re
import shutil
import subprocess
import time
from pathlib import Path

from analysis.bench.compared_proxies import ComparedProxy
from analysis.bench.traffic import Traffic

WARM_UP_SECONDS = 4
"""How long traffic runs before counting starts, so that caches are filled and connections are open."""

SETTLE_SECONDS = 3
"""How long a load balancer needs after traffic to close its idle connections."""


def build_wrapper(directory: Path) -> list[str]:
    """Return the command prefix that runs a load balancer under callgrind, with its output in `directory`."""
    output = f"--callgrind-out-file={directory}/callgrind.%p"
    return ["valgrind", "-q", "--tool=callgrind", "--instr-atstart=no", output]


def count_instructions(
    peer: ComparedProxy, traffic: Traffic, connections: int, seconds: int, directory: Path, profile: Path
) -> float:
    """Return the instructions per request of a load balancer started with `build_wrapper(directory)`.

    The result is the difference between a short and a long run, so it includes neither connecting nor TLS
    handshakes, unless each request has its own connection. What the idle load balancer executes in the extra
    time is subtracted. callgrind's output for the long run is saved as `profile`, for
    `callgrind_annotate --inclusive=yes`.
    """

    def control(*command: str) -> None:
        subprocess.run(["vgdb", f"--pid={peer.pid}", *command], capture_output=True, timeout=120, check=True)

    traffic(peer, connections, WARM_UP_SECONDS)
    control("instrumentation", "on")
    traffic(peer, connections, WARM_UP_SECONDS)  # callgrind translates each piece of code when it first runs.
    dumps = (directory / f"callgrind.{peer.pid}.{number}" for number in (1, 2, 3))

    def read_total() -> int:
        control("dump")
        shutil.move(next(dumps), profile)
        return int(re.findall(r"(?m)^(?:summary|totals): (\d+)", profile.read_text())[0])

    time.sleep(SETTLE_SECONDS)
    control("zero")
    time.sleep(seconds)
    idle_total, runs = read_total(), []
    traffic(peer, connections, 1)  # The load balancer reconnects to the replicas.
    for duration in (1, 1 + seconds):
        control("zero")
        runs.append((traffic(peer, connections, duration).requests, read_total()))
    control("instrumentation", "off")
    (few, short_total), (many, long_total) = runs
    return (long_total - short_total - idle_total) / (many - few) if many > few else float("nan")
