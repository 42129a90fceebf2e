"""The first second of the load balancer: the port is open, and its modules are being imported."""

import http.client
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.services import MAX_SERVICES
from tests.support.harness import WAIT_TIMEOUT, free_port

BLOCKED_IMPORT_PROGRAM = """\
import sys
from importlib.machinery import PathFinder
class Finder:
    def find_spec(name, path, target=None):
        if name == "loadbalancer.app.main":
            print("importing", file=sys.stderr, flush=True)
            sys.stdin.read()
            spec = PathFinder.find_spec(name, path)
            execute = spec.loader.exec_module
            def execute_patiently(module):
                execute(module)
                module.STARTUP_QUEUE_SECONDS = 600
            spec.loader.exec_module = execute_patiently
            return spec
sys.meta_path.insert(0, Finder)
from loadbalancer.cli.main import main
main()
"""
"""Runs a load balancer that imports its modules until its standard input is closed. Connections wait for it
longer than usual, because a busy machine may take any time for the rest of the start."""


@contextmanager
def starting(state: Path, port: int, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start a load balancer that imports its modules until its standard input is closed."""
    argv = [
        sys.executable,
        "-c",
        BLOCKED_IMPORT_PROGRAM,
        "serve",
        "--port",
        str(port),
        "--log-format",
        "json",
        *options,
    ]
    env = {**os.environ, "XDG_STATE_HOME": str(state)}
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env) as process:
        assert process.stderr is not None
        assert process.stderr.readline() == "importing\n"
        yield process
        process.terminate()
        process.communicate(timeout=WAIT_TIMEOUT)
        assert process.returncode == 0


def finish_imports(process: subprocess.Popen[str]) -> None:
    assert process.stdin is not None
    process.stdin.close()
    process.stdin = None


def test_handles_sighup_and_connections_during_imports(tmp_path: Path) -> None:
    port, file = free_port(), tmp_path / "lb.toml"
    file.write_text("replicas = 0\n")
    with starting(tmp_path, port, "--config", str(file), "--admin-guests") as process:
        file.write_text("replicas = 0\n[service.api]\npath = '/api'\nreplicas = 0\n")
        process.send_signal(signal.SIGHUP)
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT)
        connection.connect()
        finish_imports(process)
        connection.request("GET", "/lb/metrics")
        assert connection.getresponse().status == 200
        connection.close()
        assert process.stderr is not None
        assert any('"changes": ["api: ' in line for line in process.stderr)


@pytest.mark.long
def test_handles_sigterm_while_many_services_start(tmp_path: Path) -> None:
    file = tmp_path / "lb.toml"
    table = "[service.s{0}]\nhost = 's{0}'\ncommand = 'sleep 60'\nreplicas = {1}\n"
    file.write_text("".join(table.format(number, int(number < 3)) for number in range(MAX_SERVICES)))
    with starting(tmp_path, free_port(), "--config", str(file)) as process:
        finish_imports(process)
        assert process.stderr is not None
        assert any(LogCode.REPLICA_STARTING in line for line in process.stderr)
        process.terminate()
        assert not any(f'"code": "{LogCode.SERVING}"' in line for line in process.stderr)
