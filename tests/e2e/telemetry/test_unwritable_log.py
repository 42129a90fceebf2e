"""The load balancer keeps working when standard error is full or closed."""

import os
import shlex
import signal
import subprocess

import pytest

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually


@pytest.mark.parametrize("stderr", ["2>/dev/full", "2>&-"])
def test_manages_replicas_without_log(stderr: str) -> None:
    lb = LoadBalancer(replicas=1)

    def up() -> dict[str, str]:
        """Return the id of each replica that is up."""
        replicas = lb.state() if lb.is_accepting() and lb.members() else {}
        return {name: replica["id"] for name, replica in replicas.items() if replica["state"] == "up"}

    process = subprocess.Popen(["sh", "-c", f"exec {shlex.join(lb._argv)} {stderr}"], env=lb._env)
    try:
        eventually(lambda: "Server-1" in up(), "it serves")
        assert lb.call("POST", "/add", {"n": 1, "hostnames": ["one"]}).status == 200
        killed = up()["one"]
        os.kill(int(killed), signal.SIGKILL)
        eventually(lambda: up().get("one", killed) != killed, "it is replaced")
        process.terminate()
        assert process.wait(WAIT_TIMEOUT) == 0
    finally:
        process.kill()
        process.wait()
