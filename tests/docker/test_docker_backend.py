"""The Docker backend with a real engine and real containers."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio
from structlog.testing import capture_logs

from analysis.chaos.faulty_engine_proxy import SOCKET, FaultyEngineProxy
from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.shared_secret import FleetToken
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.assertions import get_reason_code, raises_code
from tests.support.docker.backend import DockerBackendRig, StartTrigger, open_backend, wait_for_exit
from tests.support.docker.engine import ID_FORMAT, SERVER_IMAGE, list_containers, new_fleet, wait_for_health
from tests.support.harness import WAIT_TIMEOUT, eventually, wait_until

pytestmark = [pytest.mark.usefixtures("images"), pytest.mark.asyncio(loop_scope="module")]


async def launch_ignoring_sigterm(backend: DockerBackendRig) -> Instance:
    """Start a replica that ignores SIGTERM, and wait until it does."""
    instance = await backend.launch(command="sh -c 'trap : TERM; echo ready; while :; do sleep 1; done'")
    await wait_until(lambda: read_log_lines(instance), WAIT_TIMEOUT)
    return instance


requires_engine_socket = pytest.mark.skipif(not SOCKET.exists(), reason="the engine is not behind a socket")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared(images: None) -> AsyncIterator[DockerBackendRig]:
    with new_fleet() as fleet:
        async with open_backend(fleet) as running:
            yield running


@pytest.fixture
def backend(shared: DockerBackendRig) -> Iterator[DockerBackendRig]:
    """A backend that most tests share. A test that leaves a container fails, and the next ones do not."""
    yield shared
    if left := list_containers(shared.fleet):
        docker("rm", "--force", *left)
    assert not left


@asynccontextmanager
async def open_backend_via_proxy(
    fleet: str, folder: Path, *, newer: bool = False
) -> AsyncIterator[tuple[FaultyEngineProxy, DockerBackendRig]]:
    """Open a backend whose way to the engine can be cut. The command `docker` takes another way."""
    async with AsyncExitStack() as stack:
        proxy = await stack.enter_async_context(FaultyEngineProxy(folder / "docker.sock"))
        proxy.newer = newer
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DOCKER_HOST", f"unix://{proxy.path}")
            backend = await stack.enter_async_context(open_backend(fleet))
        yield proxy, backend


async def read_log_lines(instance: Instance) -> list[str]:
    async with asyncio.timeout(WAIT_TIMEOUT):
        return [line async for lines in instance.output(1000, False) for line in lines]


async def test_starts_named_container_and_streams_logs(
    backend: DockerBackendRig,
) -> None:
    identity = backend.next_identity()
    instance = await backend.launch(identity, command="sh -c 'echo one; sleep 600'")
    details = json.loads(docker("inspect", identity.hostname))[0]
    assert details["Id"] == instance.id
    assert details["Config"]["Hostname"] == identity.hostname
    network = details["NetworkSettings"]["Networks"][f"loadbalancer-{backend.fleet}"]
    assert identity.hostname in network["Aliases"]
    assert instance.address == f"{network['IPAddress']}:5000"
    labels = details["Config"]["Labels"]
    assert labels["loadbalancer.fleet"] == backend.fleet
    assert (labels["loadbalancer.hostname"], labels["loadbalancer.number"]) == (
        identity.hostname,
        str(identity.number),
    )
    async with asyncio.timeout(WAIT_TIMEOUT):
        following = aiter(instance.output(1000, True))
        assert [*await anext(following)] == ["one"]
        await backend.stop(instance, 10)
        assert [lines async for lines in following] == []
    assert await read_log_lines(instance) == []
    assert list_containers(backend.fleet) == []
    await backend.stop(instance, 10)  # A second stop has no effect.


async def test_reports_exit_code_and_log_tail(backend: DockerBackendRig, tmp_path: Path) -> None:
    cue = StartTrigger(tmp_path)
    command = cue.wrap_script("echo one; echo out of luck >&2; exit 3")
    instance = await backend.launch(command=command, volumes=(cue.volume,))
    cue.fire()
    reason = await wait_for_exit(instance)
    assert (reason.code, reason.summary) == (ReasonCode.EXITED, describe_exit(3))
    assert sorted(reason.output.split(" | ")) == ["one", "out of luck"], (
        "the engine may mix up the two streams"
    )
    await backend.stop(instance, 5)


async def test_reports_immediate_exit(backend: DockerBackendRig) -> None:
    try:
        reason = await wait_for_exit(
            instance := await backend.launch(command="sh -c 'echo no licence; exit 4'")
        )
        await backend.stop(instance, 0)
    except BackendError as error:
        reason = Reason.from_source(error)
    assert describe_exit(4) in reason.summary
    assert reason.output == "no licence"
    assert list_containers(backend.fleet) == []


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_replacement_takes_over_hostname(backend: DockerBackendRig, fault: str) -> None:
    identity = backend.next_identity()
    former = await backend.launch(identity)
    docker(fault, identity.hostname)
    replacement = await backend.launch(identity)
    await backend.assign_hostname(replacement)
    await backend.assign_hostname(replacement)  # A second call has no effect.
    assert docker("inspect", "--format", "{{.Id}}", identity.hostname) == replacement.id
    await backend.stop(former, 0)
    assert list_containers(backend.fleet) == [identity.hostname]
    await backend.stop(replacement, 0)


async def test_detects_externally_removed_container(backend: DockerBackendRig) -> None:
    instance = await backend.launch()
    docker("rm", "--force", instance.id)
    assert (await wait_for_exit(instance)).code in (ReasonCode.KILLED, ReasonCode.CONTAINER_REMOVED)
    await backend.stop(instance, 1)


async def test_detects_unhealthy_container(backend: DockerBackendRig, ailing: str) -> None:
    instance = await backend.launch(image=ailing, command="sh -c 'echo feeling sick; sleep 600'")
    await asyncio.to_thread(wait_for_health, instance.id)
    docker("exec", instance.id, "touch", "/tmp/ill")
    reason = await wait_for_exit(instance)
    assert (reason.code, reason.output) == (ReasonCode.UNHEALTHY, "feeling sick")
    await backend.stop(instance, 0)


async def test_keeps_unhealthy_stateful_container(fleet: str, ailing: str) -> None:
    async with open_backend(fleet, FleetToken()) as backend:
        instance = await backend.launch(image=ailing)
        await asyncio.to_thread(wait_for_health, instance.id)
        docker("exec", instance.id, "touch", "/tmp/ill")
        await asyncio.to_thread(wait_for_health, instance.id, "unhealthy")
        docker("kill", instance.id)
        assert (await wait_for_exit(instance)).code is ReasonCode.KILLED
        await backend.stop(instance, 1)


async def test_kills_replica_after_stop_timeout(backend: DockerBackendRig) -> None:
    instance = await launch_ignoring_sigterm(backend)
    started_at = time.monotonic()
    await backend.stop(instance, 1)
    assert time.monotonic() - started_at >= 1
    assert list_containers(backend.fleet) == []


async def test_second_stop_shortens_timeout(backend: DockerBackendRig) -> None:
    instance = await launch_ignoring_sigterm(backend)
    patient = asyncio.create_task(backend.stop(instance, 600))
    await asyncio.wait({patient}, timeout=0.2)  # The first stop is in progress.
    async with asyncio.timeout(WAIT_TIMEOUT):
        await backend.stop(instance, 0)
        await patient
    assert list_containers(backend.fleet) == []


async def test_prefixes_name_on_conflict_with_foreign_container(backend: DockerBackendRig) -> None:
    identity = backend.next_identity()
    docker("run", "--detach", "--name", identity.hostname, SERVER_IMAGE, "sleep", "600")
    try:
        instance = await backend.launch(identity)
        assert list_containers(backend.fleet) == [f"{backend.fleet}-{identity.hostname}"]
        await backend.stop(instance, 0)
        assert docker("inspect", "--format", "{{.State.Status}}", identity.hostname) == "running"
    finally:
        docker("rm", "--force", identity.hostname)


async def test_cancelled_start_leaves_no_container(backend: DockerBackendRig) -> None:
    for delay in (0.0, 0.005, 0.02, 0.1):
        starting = asyncio.create_task(backend.launch())
        await asyncio.wait({starting}, timeout=delay)
        starting.cancel()
        outcome = (await asyncio.gather(starting, return_exceptions=True))[0]
        if isinstance(outcome, Instance):
            await backend.stop(outcome, 0)
        assert list_containers(backend.fleet) == []


def create_leftover_container(fleet: str, number: int, run: str = "run") -> str:
    """Make a container like one of an earlier run, and return its id."""
    name = f"{fleet}-{number}"
    labels = {"fleet": fleet, "hostname": name, "number": number}
    options = [f"--label=loadbalancer.{key}={value}" for key, value in labels.items()]
    if run == "run":
        options.append("--detach")
    return docker(
        run, *options, f"--name={name}", f"--network=loadbalancer-{fleet}", SERVER_IMAGE, "sleep", "600"
    )


async def test_adopts_running_containers_and_reports_dead_ones(fleet: str) -> None:
    docker("network", "create", f"--label=loadbalancer.fleet={fleet}", f"loadbalancer-{fleet}")
    alive, dead, _half_made = (
        create_leftover_container(fleet, 1),
        create_leftover_container(fleet, 2),
        create_leftover_container(fleet, 3, run="create"),
    )
    docker("kill", dead)
    async with open_backend(fleet) as backend:
        found = {result.identity: result for result in backend.adopted}
        assert set(found) == {ReplicaIdentity(f"{fleet}-{n}", n) for n in (1, 2, 3)}
        adopted, *others = [
            found[identity] for identity in sorted(found, key=lambda identity: identity.number)
        ]
        assert not adopted.exited.done()
        for other in others:
            assert get_reason_code(await other.exited) is ReasonCode.EXITED_UNOBSERVED
            await backend.stop(other, 0)
        assert list_containers(fleet, ID_FORMAT) == [adopted.id] == [alive]
        docker("kill", alive)
        assert (await wait_for_exit(adopted)).code is ReasonCode.KILLED
        await backend.stop(adopted, 0)


@requires_engine_socket
async def test_detects_exits_during_engine_outage(fleet: str, tmp_path: Path) -> None:
    async with open_backend_via_proxy(fleet, tmp_path) as (proxy, backend):
        instances = [await backend.launch() for _ in range(3)]
        proxy.cut()
        docker("kill", instances[0].id)
        docker("rm", "--force", instances[1].id)
        with raises_code(BackendError, ErrorCode.ENGINE_UNAVAILABLE):
            await backend.launch()
        assert not any(instance.exited.done() for instance in instances)
        proxy.open = True
        assert (await wait_for_exit(instances[0])).code is ReasonCode.KILLED
        assert (await wait_for_exit(instances[1])).code in (ReasonCode.KILLED, ReasonCode.CONTAINER_REMOVED)
        docker("kill", instances[2].id)  # The new subscription reports it.
        assert (await wait_for_exit(instances[2])).code is ReasonCode.KILLED
        await asyncio.gather(*(backend.stop(instance, 0) for instance in instances))


@requires_engine_socket
async def test_retries_failed_cleanup(fleet: str, tmp_path: Path) -> None:
    async with open_backend_via_proxy(fleet, tmp_path) as (proxy, backend):
        identity = backend.next_identity()
        dead = await backend.launch(identity)
        docker("kill", dead.id)
        await wait_for_exit(dead)
        living = [await backend.launch(identity)]
        for delay in (0.0, 0.02, 0.1, 0.2):
            proxy.open = True
            starting = asyncio.create_task(backend.launch())
            await asyncio.wait({starting}, timeout=delay)
            proxy.cut()
            with contextlib.suppress(BackendError):
                living.append(await starting)
        proxy.open = True
        await backend.stop(dead, 0)
        ids = sorted(instance.id for instance in living)
        await asyncio.to_thread(eventually, lambda: list_containers(fleet, ID_FORMAT) == ids, "the others go")
        await asyncio.gather(*(backend.stop(instance, 0) for instance in living))


@requires_engine_socket
async def test_supports_engine_without_old_api_versions(fleet: str, tmp_path: Path) -> None:
    """The proxy emulates the newer engine only in front of Engine 20.10, which CI runs too."""
    async with open_backend_via_proxy(fleet, tmp_path, newer=True) as (proxy, backend):
        instance = await backend.launch()
        docker("kill", instance.id)
        assert (await wait_for_exit(instance)).code is ReasonCode.KILLED
        await backend.stop(instance, 0)
        assert proxy.refused == 0


async def test_reports_missing_engine(fleet: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", "unix:///no/such/socket")
    with raises_code(BackendError, ErrorCode.ENGINE_UNAVAILABLE):
        async with open_backend(fleet):
            pass


async def test_logs_only_killed_replicas(fleet: str) -> None:
    async with open_backend(fleet) as backend:
        obedient = await backend.launch()
        unmoved = await backend.launch(command="""sh -c 'trap "" TERM; echo deaf; sleep 600'""")
        async for _ in unmoved.output(1, True):
            break
        with capture_logs() as records:
            await asyncio.gather(backend.stop(obedient, 60), backend.stop(unmoved, 1))
    killed = [record["replica"] for record in records if record.get("code") == LogCode.STOP_TIMEOUT_EXCEEDED]
    assert killed == [unmoved.identity.hostname]
