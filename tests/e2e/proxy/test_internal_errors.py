"""Internal errors of the load balancer, and exhausted system limits.

`test_every_task` kills all background tasks of a running load balancer.
"""

import asyncio
import resource
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.health.probe.prober import HeartbeatConfig, HeartbeatProber, HeartbeatUnsent
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command

FAIL_ON_SIGUSR2 = """\
import asyncio, signal
import loadbalancer.app.main as app
from loadbalancer.cli.main import main

def kill(task):
    waiter = task
    while isinstance(waiter, asyncio.Task):
        waiter = waiter._fut_waiter
    waiter.set_exception(ZeroDivisionError("a defect"))

async def run(*arguments, original=app._run):
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, kill, asyncio.current_task())
    await original(*arguments)

app._run = run
main()
"""
"""Runs the load balancer. On SIGUSR2, an error is raised where its main task waits."""


def test_main_task_failure_exits_with_status_1() -> None:
    lb = LoadBalancer("--command", replica_command("odd"), replicas=2)
    lb.replace_program("-c", FAIL_ON_SIGUSR2)
    lb.expect_error(LogCode.LOAD_BALANCER_FAILED)
    lb.start()
    try:
        pids = [int(entry["id"]) for entry in lb.state().values()]
        lb.process.send_signal(signal.SIGUSR2)
        assert lb.process.wait(WAIT_TIMEOUT) == 1
        failed = lb.wait_for(LogCode.LOAD_BALANCER_FAILED)
        assert "exception" in failed
        lb._reader.join(WAIT_TIMEOUT)
        lb.assert_not_logged(LogCode.STOPPED)
        assert lb.records[-1]["event"].startswith("loadbalancer serve: ")
        assert not any(Path(f"/proc/{pid}").exists() for pid in pids), "no replica is left"
    finally:
        lb.kill()


def test_logs_ignored_sighup() -> None:
    with LoadBalancer(replicas=0) as lb:
        lb.process.send_signal(signal.SIGHUP)
        lb.wait_for(LogCode.SIGHUP_IGNORED)
        assert lb.call("GET", "/rep").status == 200


@contextmanager
def no_files_left() -> Iterator[None]:
    """Prevent this process from opening files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_unsent_heartbeat_is_not_a_miss() -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 503 X\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    prober = HeartbeatProber(HeartbeatConfig("/", 5))
    async with server:
        address = server.sockets[0].getsockname()[:2]
        with no_files_left():
            outcome = await prober.probe(*address)
        assert isinstance(outcome, HeartbeatUnsent)
        assert "Too many open files" in outcome.reason


async def test_start_without_free_files_raises_backend_error() -> None:
    backend = ProcessBackend()
    instance = Instance(ReplicaIdentity("Server-1", 1), ServiceVersion(spec=ServiceSpec(command="sleep 600")))
    await backend.open()
    try:
        with no_files_left(), pytest.raises(BackendError, match=r"Server-1.*Too many open files"):
            await backend.start(instance)
        assert not backend._supervisor.ports.reserved, "its port is free again"
    finally:
        await backend.close()
