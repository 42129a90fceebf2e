"""The process backend with real processes."""

import asyncio
import contextlib
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import textwrap
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends import procfs
from loadbalancer.backends.process import spawn
from loadbalancer.backends.process.backend import ProcessBackend
from loadbalancer.backends.process.ports import PORT_RANGE, PortAllocator, _can_bind, _reserve_port
from loadbalancer.backends.process.spawn import ChildProcess
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.harness import PYTHON, WAIT_TIMEOUT, LoadBalancer, eventually, wait_until

IDENTITY = ReplicaIdentity("Server-1", 1)

REPLICA = """
    import json, os, signal, socket, subprocess, sys

    if "unmoved" in sys.argv:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    listener = socket.create_server(("127.0.0.1", int(os.environ["PORT"])))
    print("listening", flush=True)
    while True:
        connection, _ = listener.accept()
        facts = {name: os.environ[name] for name in ("PORT", "HOSTNAME", "SERVER_ID")}
        connection.sendall(json.dumps(facts | {"pid": os.getpid()}).encode() + b"\\n")
        if "child" in sys.argv:  # it holds the connection open for as long as it lives
            subprocess.Popen(["sleep", "600"], pass_fds=[connection.fileno()])
        connection.recv(1)
"""


@pytest.fixture
def replica(tmp_path: Path) -> str:
    script = tmp_path / "replica.py"
    script.write_text(textwrap.dedent(REPLICA))
    return f"{PYTHON} {script}"


class SingleVersionBackend(ProcessBackend):
    """A backend that starts all replicas in one version."""

    version: ServiceVersion

    async def launch(self, identity: ReplicaIdentity = IDENTITY) -> Instance:
        instance = Instance(identity, self.version)
        await self.start(instance)
        return instance


@pytest.fixture
async def backends() -> AsyncIterator[list[SingleVersionBackend]]:
    made: list[SingleVersionBackend] = []
    yield made
    for backend in made:
        await backend.close()


async def open_backend(backends: list[SingleVersionBackend], command: str) -> SingleVersionBackend:
    backend = SingleVersionBackend()
    backends.append(backend)
    await backend.open()
    backend.version = ServiceVersion(spec=ServiceSpec(command=command))
    await backend.resolve(backend.version.spec)
    return backend


async def test_assignment_in_place_of_a_program_is_not_quoted(backends: list[SingleVersionBackend]) -> None:
    with pytest.raises(BackendError, match="KEY=…") as unresolved:
        await open_backend(backends, "KEY=hunter2 prog")
    with pytest.raises(BackendError, match="KEY=…") as unstarted:
        await backends[0].launch()
    assert "hunter2" not in f"{unresolved.value} {unstarted.value}"


async def connect(instance: Instance) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async def attempt() -> tuple[asyncio.StreamReader, asyncio.StreamWriter] | None:
        with contextlib.suppress(OSError):
            return await asyncio.open_connection(instance.host, instance.port)
        return None

    connection = await wait_until(attempt)
    assert connection is not None
    return connection


async def read_environment(instance: Instance) -> dict[str, object]:
    reader, writer = await connect(instance)
    environment: dict[str, object] = json.loads(await reader.readline())
    writer.close()
    return environment


async def test_replica_gets_port_hostname_and_id(backends: list[SingleVersionBackend], replica: str) -> None:
    backend = await open_backend(backends, replica)
    instance = await backend.launch()
    environment = await read_environment(instance)
    assert environment["PORT"] == str(instance.port)
    assert (environment["HOSTNAME"], environment["SERVER_ID"]) == ("Server-1", "Server-1")
    assert (instance.id, instance.host) == (str(environment["pid"]), "127.0.0.1")
    assert instance.port in PORT_RANGE
    await backend.stop(instance, 5)


def test_cannot_bind_missing_address() -> None:
    """As a container without IPv6 has none at `::1`."""
    assert not _can_bind(socket.AF_INET, "192.0.2.1", 20_000)


async def test_concurrent_starts_get_distinct_ports(
    backends: list[SingleVersionBackend], replica: str
) -> None:
    backend = await open_backend(backends, replica)
    instances = await asyncio.gather(*(backend.launch(ReplicaIdentity(f"S{i}", i)) for i in range(1, 9)))
    assert len({instance.port for instance in instances}) == 8
    hostnames = [(await read_environment(instance))["HOSTNAME"] for instance in instances]
    assert hostnames == [f"S{i}" for i in range(1, 9)]
    await asyncio.gather(*(backend.stop(instance, 0) for instance in instances))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has names for such claims")
async def test_backends_choose_distinct_ports(backends: list[SingleVersionBackend]) -> None:
    instances = []
    for _ in range(2):
        backend = await open_backend(backends, "sleep 600")  # It has not bound its port yet.
        backend._supervisor.ports = PortAllocator(random.Random(1))
        instances.append(await backend.launch())
    assert instances[0].port != instances[1].port
    port = instances[0].port
    await backends[0].stop(instances[0], 0)
    await backends[0].close()
    claim = _reserve_port(port)
    assert claim is not None, "it is free again"
    claim.close()


async def test_reports_exit_code_and_output(
    backends: list[SingleVersionBackend],
) -> None:
    backend = await open_backend(backends, "sh -c 'echo one; echo out of luck >&2; exit 3'")
    instance = await backend.launch()
    async with asyncio.timeout(WAIT_TIMEOUT):
        reason = Reason.from_source(await instance.wait_for_exit_reason(WAIT_TIMEOUT))
    assert (reason.code, reason.output) == (ReasonCode.EXITED, "one | out of luck")
    assert "3" in reason.summary


async def test_reports_fatal_signal(backends: list[SingleVersionBackend]) -> None:
    backend = await open_backend(backends, "sleep 600")
    instance = await backend.launch()
    os.kill(int(instance.id), signal.SIGKILL)
    async with asyncio.timeout(WAIT_TIMEOUT):
        reason = Reason.from_source(await instance.exited)
    assert reason.code is ReasonCode.KILLED
    assert "SIGKILL" in reason


async def test_stop_sends_sigterm_first(backends: list[SingleVersionBackend], replica: str) -> None:
    backend = await open_backend(backends, replica)
    instance = await backend.launch()
    await read_environment(instance)
    await backend.stop(instance, 30)
    reason = Reason.from_source(instance.exited.result())
    assert reason.code is ReasonCode.SIGNALED
    assert "SIGTERM" in reason.summary
    await backend.stop(instance, 30)  # A second stop has no effect.


async def test_kills_replica_after_grace_period(backends: list[SingleVersionBackend], replica: str) -> None:
    backend = await open_backend(backends, f"{replica} unmoved")
    instance = await backend.launch()
    await read_environment(instance)
    begun = asyncio.get_running_loop().time()
    await backend.stop(instance, 0.3)
    assert asyncio.get_running_loop().time() - begun >= 0.3
    assert Reason.from_source(instance.exited.result()).code is ReasonCode.KILLED


@pytest.mark.parametrize(
    ("command", "killed"), [("{}", False), ("{} unmoved", True), ("sh -c '{} unmoved; exit'", True)]
)
async def test_logs_exceeded_stop_timeout(
    backends: list[SingleVersionBackend], replica: str, command: str, killed: bool
) -> None:
    backend = await open_backend(backends, command.format(replica))
    instance = await backend.launch()
    await read_environment(instance)
    with capture_logs() as records:
        await backend.stop(instance, 0.3 if killed else WAIT_TIMEOUT)
    assert [one.get("code") for one in records].count(LogCode.STOP_TIMEOUT_EXCEEDED) == killed


@pytest.fixture
def pipe() -> Iterator[int]:
    ends = os.pipe()
    yield ends[1]
    for end in ends:
        os.close(end)


async def test_cancelled_start_leaves_no_process(backends: list[SingleVersionBackend]) -> None:
    backend = await open_backend(backends, "sleep 600")
    for iterations in range(10):  # The cancellation hits each step of the start once.
        start = asyncio.create_task(backend.launch())
        for _ in range(iterations):
            await asyncio.sleep(0)
        start.cancel()
        await asyncio.wait({start})
        if not start.cancelled():
            await backend.stop(start.result(), 0)
    assert await backend._supervisor.close() == 0
    assert not backend._supervisor.ports.reserved


async def test_runs_script_without_shebang_or_pidfd(
    tmp_path: Path, pipe: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spawn, "open_pidfd", lambda _: os.open(tmp_path / "absent", os.O_RDONLY))  # It fails.
    (tmp_path / "script").write_text("exit $1")
    (tmp_path / "script").chmod(0o755)
    assert await ChildProcess(["script", "7"], {"PATH": str(tmp_path)}, pipe).wait() == 7


async def test_starts_one_process_per_loop_iteration(backends: list[SingleVersionBackend]) -> None:
    backend = await open_backend(backends, "sleep 600")
    starts, counts = asyncio.gather(*(backend.launch() for _ in range(10))), set()
    while not starts.done():
        counts.add(len(backend._supervisor._groups))
        await asyncio.sleep(0)
    assert counts == set(range(11))


async def test_exit_is_noticed_after_the_shim_was_killed(backends: list[SingleVersionBackend]) -> None:
    backend = await open_backend(backends, "sleep 600")
    orphan = await backend.launch()
    shim = backend._supervisor._shim
    assert shim is not None
    shim.kill()
    await wait_until(lambda: asyncio.sleep(0, backend._supervisor._shim is not shim))
    assert not (await backend.launch()).exited.done()
    assert not orphan.exited.done()
    os.kill(int(orphan.id), signal.SIGKILL)
    async with asyncio.timeout(WAIT_TIMEOUT):
        assert Reason.from_source(await orphan.exited).exit_status is None


@pytest.mark.parametrize(
    ("count", "size", "words"), [(1, 2_000_000, "V0.*2,000,0"), (70, 100_000, r"7,0\d\d,\d\d\d")]
)
def test_oversized_environment_fails_startup(tmp_path: Path, count: int, size: int, words: str) -> None:
    # Each variable has its own file, because a single file of this size would be refused before the start.
    for number in range(count):
        (tmp_path / f"{number}.env").write_text(f"V{number}={'x' * size}\n")

    lb = LoadBalancer(*(f"--env-file={file}" for file in tmp_path.glob("*.env")), replicas=1)
    with pytest.raises(AssertionError, match=words):
        lb.start()
    assert lb.process.poll() == 1


async def test_second_stop_shortens_first(backends: list[SingleVersionBackend], replica: str) -> None:
    backend = await open_backend(backends, f"{replica} unmoved")
    instance = await backend.launch()
    await read_environment(instance)
    patient = asyncio.create_task(backend.stop(instance, 600))
    await asyncio.sleep(0)
    async with asyncio.timeout(WAIT_TIMEOUT):
        await backend.stop(instance, 0)
        await patient


async def test_children_exit_with_replica(backends: list[SingleVersionBackend], replica: str) -> None:
    backend = await open_backend(backends, f"{replica} child")
    instance = await backend.launch()
    reader, writer = await connect(instance)
    await reader.readline()
    os.kill(int(instance.id), signal.SIGKILL)
    async with asyncio.timeout(WAIT_TIMEOUT):
        assert await reader.read() == b"", "the child has closed its end"
        await instance.exited
    writer.close()


async def test_children_of_shell_get_grace_period(
    backends: list[SingleVersionBackend], tmp_path: Path
) -> None:
    begun, finished = tmp_path / "begun", tmp_path / "finished"
    child = f"(trap 'sleep 0.5; touch {finished}; exit' TERM; touch {begun}; while :; do sleep 0.05; done)"
    backend = await open_backend(backends, f'sh -c "{child} & wait"')
    instance = await backend.launch()
    await asyncio.to_thread(eventually, begun.exists, "the child runs")
    async with asyncio.timeout(WAIT_TIMEOUT):
        await backend.stop(instance, 600)
    assert finished.exists()


async def test_kills_suspended_replica(backends: list[SingleVersionBackend], replica: str) -> None:
    backend = await open_backend(backends, replica)
    instance = await backend.launch()
    await read_environment(instance)
    os.kill(int(instance.id), signal.SIGSTOP)
    async with asyncio.timeout(WAIT_TIMEOUT):
        await backend.stop(instance, 0)
    assert instance.exited.done()


async def test_reports_missing_command(backends: list[SingleVersionBackend]) -> None:
    with pytest.raises(BackendError, match="no-such-program") as raised:
        await open_backend(backends, "no-such-program --serve")
    assert raised.value.code is ErrorCode.COMMAND_NOT_FOUND


async def test_reports_unexecutable_command(backends: list[SingleVersionBackend], tmp_path: Path) -> None:
    program = tmp_path / "program"
    program.write_text("#!/no/such/interpreter\n")
    program.chmod(0o755)
    backend = await open_backend(backends, str(program))
    with pytest.raises(BackendError, match=re.escape(str(program))) as raised:
        await backend.launch()
    assert raised.value.code is ErrorCode.COMMAND_NOT_EXECUTABLE


async def test_survives_very_long_output_lines(backends: list[SingleVersionBackend]) -> None:
    backend = await open_backend(
        backends, "sh -c 'head -c 300000 /dev/zero | tr \"\\0\" x; echo; echo end; exit 1'"
    )
    instance = await backend.launch()
    async with asyncio.timeout(WAIT_TIMEOUT):
        assert (await instance.wait_for_exit_reason(WAIT_TIMEOUT)).endswith("end")


@pytest.mark.parametrize(
    "fate", ["", "backend._supervisor._shim.kill(), await backend._supervisor._connection.closed"]
)
async def test_replicas_exit_when_load_balancer_is_killed(replica: str, fate: str) -> None:
    """The test waits for the connection of each replica to break, which happens when the replica ends."""
    program = f"""
        import asyncio
        from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
        from loadbalancer.backends.process.backend import ProcessBackend
        from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion

        async def main():
            backend = ProcessBackend()
            version = ServiceVersion(spec=ServiceSpec(command={replica + " unmoved"!r}))
            await backend.open()
            for number in (1, 2):
                instance = Instance(ReplicaIdentity(f"S{{number}}", number), version)
                await backend.start(instance)
                print(instance.port, flush=True)
                if number == 1:
                    {fate or None}  # of the shim: another one has to know both replicas
            await asyncio.sleep(600)

        asyncio.run(main())
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", textwrap.dedent(program), stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    lines = [await process.stdout.readline() for _ in range(3 if fate else 2)]
    assert any(LogCode.GUARD_PROCESS_RESTARTED.encode() in line for line in lines) == bool(fate)
    ports = [int(line) for line in lines if line.strip().isdigit()]
    connections = [await connect(Instance(IDENTITY, host="127.0.0.1", port=port)) for port in ports]
    for reader, _ in connections:
        await reader.readline()
    process.kill()
    await process.wait()
    async with asyncio.timeout(WAIT_TIMEOUT):
        for reader, writer in connections:
            with contextlib.suppress(ConnectionResetError):
                assert await reader.read() == b""
            writer.close()


def test_kill_during_a_start_leaves_no_process(replica: str) -> None:
    """A load balancer that is killed while it starts a replica leaves none behind."""
    program = f"""
        import asyncio, os, signal
        from loadbalancer.backends.process import backend as process
        from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
        from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion

        class Running(process.ReplicaProcess):
            def __init__(self, started, *_):  # The process has just come into being.
                print(started.pid, flush=True)
                os.kill(os.getpid(), signal.SIGKILL)

        async def main():
            process.ReplicaProcess = Running
            backend = process.ProcessBackend()
            await backend.open()
            version = ServiceVersion(spec=ServiceSpec(command={replica!r}))
            await backend.start(Instance(ReplicaIdentity("S1", 1), version))

        asyncio.run(main())
    """
    command = [sys.executable, "-c", textwrap.dedent(program)]
    result = subprocess.run(command, stdout=subprocess.PIPE, timeout=60, check=False)
    assert result.returncode == -signal.SIGKILL
    group = int(result.stdout)
    eventually(lambda: not procfs.is_group_alive(group), "the replica has ended")


async def test_stores_state_in_private_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "new" / "shop.json"
    storage = ProcessBackend(file=file).storage
    assert await storage.read_state() == ""
    writing = asyncio.ensure_future(storage.write_state("first"))
    await asyncio.sleep(0)
    writing.cancel()
    await asyncio.wait({writing})
    assert file.read_text() == "first", "a call that is cancelled cannot overtake the next one"
    await storage.write_state("Grüße")
    assert await storage.read_state() == "Grüße"
    assert {one.name for one in file.parent.iterdir()} == {
        file.name,
        f"{file.name}.fallback",
        f".{file.name}.reserve",
    }
    assert file.stat().st_mode & 0o777 == 0o600
    monkeypatch.setattr("locale.getencoding", lambda: "latin-1")
    for encoding in ("utf-8", "latin-1"):  # An earlier release took the encoding of the locale.
        file.write_bytes("Grüße".encode(encoding))
        assert await storage.read_state() == "Grüße"


AS_PID_1 = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc")
"""Runs a program as process 1, as in a container without an init process."""


def test_pid_1_reaps_orphans() -> None:
    """The replica leaves two children: one in its own group, and a daemon with a session of its own."""
    if subprocess.run([*AS_PID_1, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this machine does not let users make process namespaces")
    program = """
        import asyncio, sys
        from pathlib import Path
        from loadbalancer.backends.process import zombie_reaper
        from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity
        from loadbalancer.backends.process.backend import ProcessBackend
        from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion

        COMMAND = "sh -c '(sleep 0.1 & setsid sleep 0.2 &); exec sleep 600'"

        async def main():
            zombie_reaper.REAP_INTERVAL_SECONDS = 0.2
            backend = ProcessBackend()
            await backend.open()
            instance = Instance(ReplicaIdentity("S1", 1), ServiceVersion(spec=ServiceSpec(command=COMMAND)))
            await backend.start(instance)
            name = Path("/proc", instance.id, "comm")
            async with asyncio.timeout(float(sys.argv[1])):
                # When it sleeps, it has left its children behind: then this process, the shim and it stay.
                while name.read_text() != "sleep\\n" or len(list(Path("/proc").glob("[0-9]*"))) > 3:
                    await asyncio.sleep(0.01)
            assert not instance.exited.done()
            await backend.stop(instance, 0)
            assert "SIGKILL" in instance.exited.result(), "its status was left to its owner"
            await backend.close()

        asyncio.run(main())
    """
    command = [*AS_PID_1, sys.executable, "-c", textwrap.dedent(program), str(WAIT_TIMEOUT)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr


def test_exits_if_no_replica_can_start() -> None:
    lb = LoadBalancer("--command", f"{PYTHON} -S -c 'import nowhere'", replicas=3)

    # The replicas may fail before or after the load balancer has begun to serve.
    with pytest.raises(AssertionError):
        lb.start()

    assert len(lb.logged(LogCode.REPLICA_STARTING)) >= 3
    lb.assert_not_logged(LogCode.REPLICA_UP)
    assert lb.process.poll() == 1
    assert lb.records[-1]["event"].startswith("loadbalancer serve: ")
    assert "No module named 'nowhere'" in lb.records[-1]["event"]
