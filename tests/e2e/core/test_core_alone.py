"""The core balances requests and manages replicas without the platform."""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from tests.support import core_only
from tests.support.harness import WAIT_TIMEOUT, eventually, quote_path, replica_command, request

GREETING = "Hello from Server: "


@pytest.mark.smoke
def test_core_works_without_the_platform() -> None:
    command = [sys.executable, "-P", core_only.__file__, replica_command("plain")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as core:
        assert core.stdout is not None
        port = int(core.stdout.readline())

        def list_serving_pids() -> list[int]:
            replicas = request(port, "GET", "/lb/replicas").json["message"]["replicas"]
            return [int(replica["id"]) for replica in replicas if replica["state"] == "up"]

        added = request(port, "POST", "/add", {"n": 2, "hostnames": ["a", "b"]})
        assert added.json["message"] == {"N": 2, "replicas": ["a", "b"]}
        assert request(port, "GET", "/home").json["message"] in (f"{GREETING}a", f"{GREETING}b")

        removed = request(port, "DELETE", "/rm", {"n": 1, "hostnames": ["a"]})
        assert removed.json["message"] == {"N": 1, "replicas": ["b"]}

        (killed,) = list_serving_pids()
        os.kill(killed, signal.SIGKILL)
        eventually(lambda: list_serving_pids() not in ([], [killed]), "the replica is replaced")
        assert request(port, "GET", "/home").json["message"] == f"{GREETING}b"
        assert request(port, "GET", "/rep").json["message"] == {"N": 1, "replicas": ["b"]}

        modules = core.communicate(timeout=WAIT_TIMEOUT)[0].split()

    assert core.returncode == 0
    assert "loadbalancer.fleet.core" in modules
    assert [name for name in modules if name.startswith("loadbalancer.platform")] == []


def test_core_removes_the_replica_that_is_stuck_on_some_pages(tmp_path) -> None:
    fault = tmp_path / "fault.json"
    command = [sys.executable, "-P", core_only.__file__, f"{replica_command('sick')} {quote_path(fault)} 0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as core:
        port = int(core.stdout.readline())
        request(port, "POST", "/add", {"n": 2, "hostnames": ["web-1", "web-2"]})
        fault.write_text(json.dumps({"replicas": [1], "stuck_every": 2}))

        def visit(page):
            with suppress(TimeoutError):
                request(port, "GET", f"/page/{page}?0", headers={"X-Request-Id": str(page)}, timeout=1.5)

        def is_recognized():
            with ThreadPoolExecutor(40) as pool:
                list(pool.map(visit, range(40)))
            replicas = request(port, "GET", "/lb/replicas").json["message"]["replicas"]
            return replicas[0]["condition"] == "stuck"

        eventually(is_recognized, "the core has noticed the unanswered requests")
        removed = request(port, "DELETE", "/rm", {"n": 1})
        assert removed.json["message"] == {"N": 1, "replicas": ["web-2"]}
        core.communicate(timeout=WAIT_TIMEOUT)
