"""The reasons reported for process replicas that fail to start."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from unittest import mock

import pytest

from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.health.probe.prober import HeartbeatConfig, HeartbeatProber
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance, InstancePhase
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.fleet.model.output_tail import read_instance_tail
from loadbalancer.fleet.model.replica import Replica
from loadbalancer.fleet.model.replica_set import ReplicaSet
from loadbalancer.fleet.reconcile.instance_runner import InstanceRunner
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.fleet.fakes import FakeEventRecorder, make_snapshot
from tests.support.harness import PYTHON, WAIT_TIMEOUT, LoadBalancer, free_port, has_ipv6_loopback, wait_until

IDENTITY = ReplicaIdentity("Server-1", 1)
START_TIMEOUT = 3600.0

SERVER = "import http.server, os, socket, sys; "
"""The beginning of small programs that listen somewhere."""


class ReplicaStarter:
    """Starts one command, and waits for its first good heartbeat."""

    def __init__(self, backend: ProcessBackend, prober: HeartbeatProber) -> None:
        self.backend, self.prober = backend, prober
        self.instance: Instance
        self.output = ""

    async def __call__(self, program: str, time_out_when: Callable[[], bool] | None = None) -> Reason:
        """Return the address of the instance, or why it is not ready.

        Args:
            program: The Python code of the service.
            time_out_when: The start timeout fires once a heartbeat has failed and this returns true.
        """
        version = ServiceVersion(
            spec=ServiceSpec(command=f'{PYTHON} -c "{SERVER}{program}"', start_timeout=START_TIMEOUT)
        )
        board = ReplicaSet(FakeEventRecorder(), PoolOptions(make_snapshot))
        runner = InstanceRunner(self.backend, self.prober, board, check_pages=mock.AsyncMock())
        self.instance = Instance(IDENTITY, version)
        timeouts: list[asyncio.Timeout] = []
        real_timeout = asyncio.timeout

        def record_timeout(seconds: float | None) -> asyncio.Timeout:
            timeout = real_timeout(seconds)
            if seconds == START_TIMEOUT:
                timeouts.append(timeout)
            return timeout

        async def is_due() -> bool:
            self.output = await read_instance_tail(self.instance, WAIT_TIMEOUT) or ""
            return bool(self.instance.problem and time_out_when and time_out_when())

        async def tried() -> bool:
            return bool(self.instance.failure) or self.instance.phase is InstancePhase.READY

        with (
            mock.patch.object(asyncio, "timeout", record_timeout),
            mock.patch("loadbalancer.fleet.reconcile.instance_starter.NOT_READY_LOG_SECONDS", 0),
        ):
            runner.launch(Replica(IDENTITY, version, instances=[self.instance]), self.instance)
            if time_out_when is not None:
                await wait_until(is_due)
                timeouts[-1].reschedule(0)
            await wait_until(tried)
        await runner.detach_all()
        return Reason.from_source(self.instance.failure or str(self.instance.address))


@pytest.fixture
async def start() -> AsyncIterator[ReplicaStarter]:
    backend = ProcessBackend()
    await backend.open()
    prober = HeartbeatProber(HeartbeatConfig("/heartbeat", 5))
    yield ReplicaStarter(backend, prober)
    await backend.close()


async def test_wrong_port_reason_names_both_ports(start: ReplicaStarter) -> None:
    own = free_port()

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", own)) == 0

    reason = await start(f"http.server.test(port={own}, bind='127.0.0.1')", time_out_when=is_listening)
    ours = start.instance.port
    assert reason.code is ReasonCode.WRONG_PORT
    assert all(value in reason for value in (f"127.0.0.1:{ours}", "PORT", f"127.0.0.1:{own}"))


async def test_slow_start_reason_names_option(start: ReplicaStarter) -> None:
    reason = await start("import time; time.sleep(600)", time_out_when=lambda: True)
    assert reason.code is ReasonCode.NOT_LISTENING
    assert "--start-timeout" in reason


async def test_failing_handler_reason_has_its_output(start: ReplicaStarter) -> None:
    program = (
        "calls = iter(range(10**6)); fail = lambda self: {}[min(next(calls), 1)]; "
        "handler = type('Handler', (http.server.BaseHTTPRequestHandler,), {'do_GET': fail}); "
        "http.server.test(handler, port=int(os.environ['PORT']), bind='127.0.0.1')"
    )
    # The second error shows that the runner has seen the first heartbeat break.
    reason = await start(program, time_out_when=lambda: "KeyError: 1" in start.output)
    assert "KeyError" in reason.output
    assert "--start-timeout" not in reason


async def test_port_in_use_reason_names_variable(start: ReplicaStarter) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        reason = await start(f"socket.create_server(('127.0.0.1', {taken.getsockname()[1]}))")
    assert reason.code is ReasonCode.PORT_IN_USE
    assert all(value in reason.summary for value in ("$PORT", "--command", " 1"))


@pytest.mark.skipif(not has_ipv6_loopback(), reason="this machine has no IPv6")
def test_finds_replica_on_ipv6_loopback() -> None:
    program = (
        "from http.server import *; import os, socket; ThreadingHTTPServer.address_family = socket.AF_INET6; "
    )
    program += (
        "ThreadingHTTPServer(('::1', int(os.environ['PORT'])), SimpleHTTPRequestHandler).serve_forever()"
    )
    with LoadBalancer("--command", f'{PYTHON} -c "{program}"', replicas=1) as lb:
        assert lb.state()["Server-1"]["address"].startswith("[::1]:")
        assert lb.call("GET", "/").status == 200
