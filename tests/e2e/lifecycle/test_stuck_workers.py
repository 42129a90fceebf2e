"""A stuck proxy process is killed, but a pause of the control plane does not count as its silence."""

import os
import signal
import time
from collections.abc import Iterator

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, eventually
from tests.support.workers import WORKER_OPTIONS, get_request_count, get_worker_pids

STUCK_AFTER = 6
"""Seconds of silence after which `impatient` kills a proxy process: more than a busy machine may stand still.
"""

SHORT_TIMEOUT_PROGRAM = f"""\
import signal, sys
from loadbalancer.cli.main import main
from loadbalancer.workers import handle

def shorten(*_):
    handle.KILL_AFTER_SECONDS = {STUCK_AFTER}
    print('{{"event": "impatient"}}', file=sys.stderr, flush=True)

signal.signal(signal.SIGWINCH, shorten)
main()
"""


@pytest.fixture
def impatient() -> Iterator[LoadBalancer]:
    """Run a load balancer that kills silent proxy processes sooner, once all proxy processes have started."""
    lb = LoadBalancer(*WORKER_OPTIONS, replicas=1)
    lb.replace_program("-c", SHORT_TIMEOUT_PROGRAM)
    with lb:
        lb.wait_for(LogCode.WORKERS_READY)
        lb.process.send_signal(signal.SIGWINCH)
        lb.wait_for_record(event="impatient")
        yield lb


def test_workers_serve_while_the_control_plane_is_paused(impatient: LoadBalancer) -> None:
    lb = impatient
    before = get_worker_pids(lb)
    sent = 0
    os.kill(lb.process.pid, signal.SIGSTOP)
    try:
        until = time.monotonic() + STUCK_AFTER + 1
        while time.monotonic() < until:
            assert lb.call("GET", "/x").status == 200
            sent += 1
            time.sleep(0.05)
    finally:
        os.kill(lb.process.pid, signal.SIGCONT)
    eventually(lambda: get_request_count(lb) == sent, "the requests during the pause are counted")
    assert get_worker_pids(lb) == before, "the pause does not count as silence of the workers"


def test_replaces_stuck_worker(impatient: LoadBalancer) -> None:
    lb = impatient
    stuck = get_worker_pids(lb)[0]
    os.kill(stuck, signal.SIGSTOP)
    reason = lb.wait_for(LogCode.WORKER_LOST)["reason"]
    assert f"{STUCK_AFTER} s" in reason
    eventually(lambda: len(get_worker_pids(lb)) == 2, "there are two again")
    assert stuck not in get_worker_pids(lb)
    assert lb.call("GET", "/x").status == 200
