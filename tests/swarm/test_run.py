"""`loadbalancer run` on another node than the load balancer's."""

import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.harness import eventually
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmCluster, SwarmLoadBalancer

DUMP = """
import random, sys
write = sys.stdout.buffer.write
write(b"".join(b"%d\\n" % number for number in range(20000)))
for size in (16383, 16384, 16385, 32768, 100000):
    write(b"x" * size + b"\\n")
write("€".encode() * 50000 + b"\\r\\n" + random.Random(1).randbytes(6_000_000) + b"\\nend")
sys.stderr.write("warning")
"""


@pytest.fixture(scope="module")
def lb(engines: SwarmCluster) -> Iterator[SwarmLoadBalancer]:
    elsewhere = f"node.hostname!={engines.manager}"
    with (
        OverlayNetwork(engines) as anchor,
        SwarmLoadBalancer(anchor, "--placement", elsewhere, replicas=0) as running,
    ):
        yield running


def start_run(lb: SwarmLoadBalancer, script: str) -> "subprocess.Popen[bytes]":
    run = [sys.executable, "-m", "loadbalancer", "run", "--url", f"http://127.0.0.1:{lb.port}", "--no-input"]
    command = [*run, "--", "python", "-c", script]
    return lb.run_in_network(
        lambda: subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    )


@pytest.mark.long  # `tests/unit/backends/swarm/test_task_streams.py` has the rule.
def test_output_is_exact(lb: SwarmLoadBalancer) -> None:
    expected = subprocess.run([sys.executable, "-c", DUMP], capture_output=True, check=True).stdout
    with start_run(lb, DUMP) as run:
        output, errors = run.communicate(timeout=WAIT_TIMEOUT_SECONDS)
    assert (run.returncode, errors, len(output)) == (0, b"warning", len(expected))
    assert output == expected


def test_output_is_live_and_interrupt_stops_the_command(lb: SwarmLoadBalancer) -> None:
    with start_run(lb, "import time; print('started', flush=True); time.sleep(600)") as run:
        assert run.stdout is not None
        assert run.stdout.readline() == b"started\n"
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=WAIT_TIMEOUT_SECONDS)
    assert run.returncode == 1
    services = lb.anchor.engines.services
    eventually(lambda: not services(lb.anchor.name), "its service is gone", WAIT_TIMEOUT_SECONDS)
