"""A user's first day with the installed command and the sample replica.

`make test-unlocked` runs this file with the newest and with the lowest permitted dependencies.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import HEARTBEAT_TIMEOUT, LoadBalancer

COMMAND = Path(sys.executable).with_name("loadbalancer")
CONFIG = f'backend = "process"\nreplicas = 3\nskew-window = 0.1\nheartbeat-timeout = {HEARTBEAT_TIMEOUT}\n'
NAMES = {"Server-1", "Server-2", "Server-3"}


@pytest.fixture
def lb(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LoadBalancer]:
    monkeypatch.chdir(tmp_path)  # Otherwise Python would find the packages of the checkout.
    Path("lb.toml").write_text(CONFIG)
    lb = LoadBalancer("--config", "lb.toml", "--policy", "round-robin", replicas=None)
    lb.replace_program(str(COMMAND))
    with lb:
        lb.wait_for(LogCode.REPLICA_UP, 3)
        yield lb


def run(*argv: str | Path) -> str:
    result = subprocess.run(argv, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def collect_ids(lb: LoadBalancer) -> set[str]:
    """Return what the replicas call themselves at `/home`."""
    messages = (lb.call("GET", "/home").json["message"] for _ in range(12))
    return {message.removeprefix("Hello from Server: ") for message in messages}


def test_balances_scales_and_heals(lb: LoadBalancer) -> None:
    load = ("analysis", "requests-per-replica", f"http://127.0.0.1:{lb.port}/home", "--requests", "1000")
    report = run(sys.executable, "-m", "loadbalancer.bundled", *load)
    counts = dict(re.findall(r"^(Server-\d) +(\d+) ", report, re.MULTILINE))
    assert (set(counts), sum(map(int, counts.values()))) == (NAMES, 1000)

    change = {"n": 1, "hostnames": ["server_1"]}
    assert lb.call("POST", "/add", change).status == 200
    assert collect_ids(lb) == {*NAMES, "server_1"}
    assert lb.call("DELETE", "/rm", change).status == 200

    mark = lb.mark()
    os.kill(lb.pid("Server-1"), signal.SIGKILL)
    lb.wait_for(LogCode.REPLICA_UP, replica="Server-1", after=mark)
    assert collect_ids(lb) == NAMES


def test_deploys_rolls_back_and_applies(lb: LoadBalancer) -> None:
    url = ("--url", f"http://127.0.0.1:{lb.port}")
    run(COMMAND, "deploy", "--env", "HOME_ID=number", "--batch", "3", "--bake", "0", *url)
    assert collect_ids(lb) == {"1", "2", "3"}

    run(COMMAND, "rollback", *url)
    assert collect_ids(lb) == NAMES

    Path("lb.toml").write_text(CONFIG.replace("replicas = 3", "replicas = 2"))
    run(COMMAND, "apply", "lb.toml", *url)
    assert lb.call("GET", "/lb/replicas").json["message"]["desired"] == 2
    assert "/lb/deploy" in lb.call("GET", "/lb/openapi.json").json["paths"]
