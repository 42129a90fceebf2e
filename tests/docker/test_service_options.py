"""Options of the service in real containers, refusals of the engine, and exact versions."""

import json
import os
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from analysis.harness.docker_cli import docker, remove_networks
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.image_record import ImageOrigin
from loadbalancer.config.loader.sources import load_settings
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.assertions import assert_mentions, raises_code
from tests.support.docker.backend import DockerBackendRig, StartTrigger, open_backend, wait_for_exit
from tests.support.docker.engine import SERVER_IMAGE, new_fleet
from tests.support.docker.registry import FakeRegistry, build_registry_responses, serve_registry

pytestmark = [pytest.mark.usefixtures("images"), pytest.mark.asyncio(loop_scope="module")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def backend(images: None) -> AsyncIterator[DockerBackendRig]:
    """A backend that the tests share. Each leaves no container."""
    with new_fleet() as fleet:
        async with open_backend(fleet) as running:
            yield running


async def start(
    backend: DockerBackendRig, identity: ReplicaIdentity, service: ServiceSpec, number: int = 3
) -> Instance:
    image = await backend.resolve(service)
    instance = Instance(identity, ServiceVersion(number=number, spec=service).with_image(image))
    await backend.start(instance)
    return instance


def make_service_spec(environ: dict[str, str] | None = None, **options: Any) -> ServiceSpec:
    """Return the service for the given options of the command line."""
    return load_settings(
        {"backend": "docker", "image": SERVER_IMAGE, **options}, None, environ or {}
    ).service_spec()


@pytest.fixture
def networks(backend: DockerBackendRig) -> Iterator[tuple[str, str]]:
    # The order of the names is not alphabetical.
    names = (f"z-{backend.fleet}", f"a-{backend.fleet}")
    for name in names:
        docker("network", "create", name)
    yield names
    remove_networks(*names)


async def test_options_reach_container(
    backend: DockerBackendRig, networks: tuple[str, str], tmp_path: Path
) -> None:
    identity = backend.next_identity()
    name, number = identity.hostname, str(identity.number)

    def inside(command: str) -> str:
        return docker("exec", name, "sh", "-c", command)

    (tmp_path / "variables").write_text("FROM_FILE=a file\nMODE=file\n")
    (tmp_path / "hello").write_text("hello")
    os.chmod(tmp_path, 0o755)
    options = make_service_spec(
        {"OURS": "our own"},
        command="sh -c 'echo $PORT $SERVER_NUMBER ${HOSTNAME} > /run/here/said; exec sleep 600'",
        replica_port="8080",
        env=("MODE=option", "OURS", "TEXT=a=b c"),
        env_file=(str(tmp_path / "variables"),),
        volume=(f"{tmp_path}:/host:ro", f"{name}:/data"),
        tmpfs=("/run/here:size=1m",),
        read_only="true",
        memory="64m",
        cpus="0.5",
        pids_limit="40",
        user="1234:2345",
        label=("team=shop", "bare"),
        network=networks,
    )
    try:
        instance = await start(backend, identity, options)
        details = json.loads(docker("inspect", name))[0]
        variables = dict(line.partition("=")[::2] for line in inside("env").splitlines())
        wanted = {"PORT": "8080", "HOSTNAME": name, "SERVER_ID": name, "SERVER_NUMBER": number}
        wanted |= {"SERVER_VERSION": "3", "MODE": "option", "FROM_FILE": "a file", "OURS": "our own"}
        assert variables.items() >= {**wanted, "TEXT": "a=b c"}.items()
        assert inside("until cat /run/here/said; do sleep 0.05; done 2>&-") == f"8080 {number} {name}"
        assert inside("cat /host/hello") == "hello"
        mounts = {line.split()[1]: line.split() for line in inside("cat /proc/mounts").splitlines()}
        assert mounts["/run/here"][2] == "tmpfs"
        modes = {place: mounts[place][3].split(",")[0] for place in ("/", "/host", "/data")}
        assert modes == {"/": "ro", "/host": "ro", "/data": "rw"}
        assert inside("id -u; id -g").split() == ["1234", "2345"]
        # The limits of memory, processes and processor time, under both versions of control groups.
        limits = inside(
            "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/pids.max /sys/fs/cgroup/cpu.max 2>&- "
            "|| cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/pids/pids.max "
            "/sys/fs/cgroup/cpu/cpu.cfs_quota_us /sys/fs/cgroup/cpu/cpu.cfs_period_us"
        )
        assert limits.split() == [str(64 << 20), "40", "50000", "100000"]
        assert details["Config"]["Labels"].items() >= {"team": "shop", "bare": ""}.items()
        ours = details["NetworkSettings"]["Networks"]
        assert set(ours) == set(networks)
        assert all(name in one["Aliases"] for one in ours.values())
        assert instance.address == f"{ours[networks[0]]['IPAddress']}:8080", "requests take the first"
        await backend.stop(instance, 0)
    finally:
        docker("rm", "--force", "--volumes", name)
        docker("volume", "rm", "--force", name)


@pytest.mark.parametrize(
    ("options", "code", "pattern"),
    [
        ({"cpus": "640"}, ErrorCode.DOCKER_ERROR, "--cpus.*[Rr]ange of CPUs is from 0.01"),
        ({"ulimit": ("nofile=9999999999",)}, ErrorCode.DOCKER_ERROR, "--ulimit.*rlimit"),
        ({"user": "nobody-here"}, ErrorCode.DOCKER_ERROR, "--user.*unable to find user nobody-here"),
        ({"tmpfs": ("/run/here:colour=blue",)}, ErrorCode.DOCKER_ERROR, "--tmpfs.*invalid tmpfs option"),
        ({"network": ("lbtest-none",)}, ErrorCode.NETWORK_NOT_FOUND, "--network.*lbtest-none"),
        ({"network": ("bridge", "lbtest-none")}, ErrorCode.NETWORK_NOT_FOUND, "--network.*lbtest-none"),
        ({"pull": "never", "image": "lbtest-none:1"}, ErrorCode.IMAGE_NOT_FOUND, "lbtest-none:1"),
        ({"pull": "missing", "image": "127.0.0.1:9/none:1"}, ErrorCode.IMAGE_PULL_FAILED, "--image.*:9/none"),
        ({"image": "shop:a:b"}, ErrorCode.DOCKER_ERROR, "shop:a:b.*--image.*invalid reference format"),
    ],
)
async def test_engine_rejection_names_option(
    backend: DockerBackendRig, options: dict[str, Any], code: ErrorCode, pattern: str
) -> None:
    with pytest.raises(BackendError, match=pattern) as raised:
        await start(backend, backend.next_identity(), make_service_spec(command="sleep 600", **options))
    assert raised.value.code is code


async def test_open_files_are_raised_unless_the_option_sets_them(backend: DockerBackendRig) -> None:
    async def read_limits(*ulimit: str) -> list[int]:
        instance = await backend.launch(ulimit=ulimit)
        output = docker("exec", instance.id, "sh", "-c", "ulimit -Sn; ulimit -Hn; ulimit -Hc")
        await backend.stop(instance, 0)
        return [*map(int, output.split())]

    soft, hard, core = await read_limits("core=0")
    assert (soft, core) == (hard, 0)
    assert await read_limits("nofile=100", "core=0", "nofile=200:300") == [200, 300, 0]


async def test_reports_missing_command(backend: DockerBackendRig) -> None:
    try:
        instance = await backend.launch(command="no-such-program")
        reason = await wait_for_exit(instance)
        await backend.stop(instance, 0)
    except BackendError as error:
        reason = Reason.from_source(error)
    assert reason.code is ErrorCode.COMMAND_NOT_EXECUTABLE
    assert_mentions(reason, "no-such-program", "no such file or directory", "--command")


async def test_reports_memory_limit_on_oom(backend: DockerBackendRig, tmp_path: Path) -> None:
    cue = StartTrigger(tmp_path)
    eat = cue.wrap_script('exec python -c "x = [bytes([1]) * 1000000 for _ in range(500)]"')
    instance = await backend.launch(command=eat, memory=64 << 20, volumes=(cue.volume,))
    cue.fire()
    reason = await wait_for_exit(instance)
    assert reason.code is ReasonCode.OUT_OF_MEMORY
    assert "64m" in reason
    assert "max-memory-restart" in reason
    await backend.stop(instance, 0)


async def test_version_pins_image_id(fleet: str, image_with: Callable[[str], str]) -> None:
    tag = image_with("sleep 600")
    spec = ServiceSpec(image=tag)
    async with open_backend(fleet) as backend:
        identity = backend.next_identity()
        old = ServiceVersion(spec=spec).with_image(await backend.resolve(spec))
        first = Instance(identity, old)
        await backend.start(first)
        docker("build", "--tag", tag, "-", stdin=f"FROM {SERVER_IMAGE}\nENV NEW=1\n")
        assert (await backend.resolve(spec)).id != old.image_id
        docker("kill", identity.hostname)
        await backend.stop(first, 0)
        second = Instance(identity, old)
        await backend.start(second)
        assert docker("inspect", "--format", "{{.Image}}", second.id) == old.image_id
    async with open_backend(fleet) as later:
        (found,) = later.adopted
        assert found.version == old
        await later.stop(found, 0)
        docker("rmi", "--force", str(old.image_id))
        with raises_code(BackendError, ErrorCode.IMAGE_NOT_FOUND, str(old.image_id), "`deploy`"):
            await later.start(Instance(identity, old))


async def test_pull_policy(backend: DockerBackendRig, capsys: pytest.CaptureFixture[str]) -> None:
    FakeRegistry.pages = build_registry_responses("first")
    with serve_registry() as name:
        first = None
        try:
            with raises_code(BackendError, ErrorCode.IMAGE_NOT_FOUND, name):
                await backend.resolve(ServiceSpec(image=name, pull="never"))
            first = await backend.resolve(ServiceSpec(image=name))
            output = capsys.readouterr().out
            assert LogCode.IMAGE_PULLING in output
            assert LogCode.IMAGE_PULLED in output
            FakeRegistry.pages = build_registry_responses("second")
            assert (await backend.resolve(ServiceSpec(image=name))).id == first.id
            second = await backend.resolve(ServiceSpec(image=name, pull="always"))
            assert not second.has_same_content(first)
            assert first.origin is second.origin is ImageOrigin.PULLED
            FakeRegistry.pages = {}
            with raises_code(BackendError, ErrorCode.IMAGE_PULL_FAILED, "--pull missing"):
                await backend.resolve(ServiceSpec(image=name, pull="always"))
        finally:
            docker("rmi", "--force", name, *([first.id] if first else []))
