"""The volumes that an image declares outlive a replica's containers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from tests.support.docker.anonymous_volumes import list_markers, remove_anonymous_volumes
from tests.support.docker.backend import open_backend
from tests.support.docker.engine import SERVER_IMAGE
from tests.support.harness import LoadBalancer, loadbalancer


@pytest.fixture
def image(fleet: str, images: None) -> Iterator[str]:
    """An image with `VOLUME /data`. The fleet's volumes are removed afterwards."""
    docker("build", "--tag", fleet, "-", stdin=f"FROM {SERVER_IMAGE}\nUSER root\nVOLUME /data/\n")
    yield fleet
    for name in (fleet, f"{fleet}.{fleet}"):
        remove_anonymous_volumes(name)
    remove_fleet_state(f"{fleet}.{fleet}")
    docker("rmi", "--force", fleet)


def get_volume(container: str) -> str:
    return docker("inspect", "--format", "{{range .Mounts}}{{.Name}}{{end}}", container)


def has_volume(name: str) -> bool:
    return name in docker("volume", "ls", "--quiet").split()


@pytest.mark.long  # `test_compose_differential.py` also keeps a worker's volume and name.
def test_single_worker_keeps_its_data_and_has_the_name_of_its_service(
    fleet: str, image: str, tmp_path: Path
) -> None:
    # The lock fails if two instances overlap, and each instance adds a line.
    script = "exec 9>/data/lock; flock -n 9 || exit 1; echo $SERVER_VERSION >>/data/rows; exec sleep 600"
    (config := tmp_path / "lb.toml").write_text(
        f'[service.{fleet}]\nimage = "{image}"\n[service.{fleet}.process.db]\n'
        f"command = \"sh -c '{script}'\"\nhealth-command = 'true'\nhealth-interval = 0.5\n"
    )
    worker = f"{fleet}-db-1"
    with LoadBalancer("--backend", "docker", "--fleet", fleet, "--config", str(config), replicas=None) as lb:
        url = ("--url", f"http://127.0.0.1:{lb.port}")
        lb.wait_for(LogCode.REPLICA_UP, replica=worker)
        assert loadbalancer("restart", f"{fleet}.db", *url).returncode == 0
        assert loadbalancer("deploy", "--env", "A=1", "--bake", "0", *url).returncode == 0
        lb.stop()
        mark = lb.mark()
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP, replica=worker, after=mark)
        assert docker("exec", worker, "cat", "/data/rows").split() == ["1", "1", "2", "2"]
        for name in (fleet, f"{fleet}-db"):
            assert loadbalancer("run", *url, "--", "getent", "hosts", name).returncode == 0
        lb.assert_not_logged(LogCode.REPLICA_DOWN, LogCode.VOLUME_UNUSED, LogCode.VOLUME_MISSING)
    assert len(list_markers(f"{fleet}.{fleet}")) == 1


async def test_one_of_several_replicas_never_shares_or_loses_a_volume(fleet: str, image: str) -> None:
    async with open_backend(fleet) as backend:
        crashed = await backend.launch(image=image)
        volume = get_volume(crashed.id)
        await backend.stop(crashed, 0)
        old = await backend.launch(crashed.identity, image=image)
        assert get_volume(old.id) == volume

        new = Instance(old.identity, old.version, has_hostname=False)
        await backend.start(new)
        new_volume = get_volume(new.id)
        assert new_volume != volume
        await backend.assign_hostname(new)
        await backend.stop(old, 0)
        await backend.stop(new, 0)
        assert has_volume(volume)
        docker("volume", "rm", volume)

        resumed = await backend.launch(crashed.identity, image=image)
        assert get_volume(resumed.id) == new_volume
        await backend.stop(resumed, 0)


async def test_adopted_container_without_a_marker_passes_its_volume_on(fleet: str, image: str) -> None:
    async with open_backend(fleet) as backend:
        volume = get_volume((await backend.launch(image=image)).id)
    docker("volume", "rm", *list_markers(fleet))  # Earlier releases created none.
    async with open_backend(fleet) as backend:
        (adopted,) = backend.adopted
        assert adopted.anonymous_volumes == ["/data"]
        await backend.stop(adopted, 0)
        new = Instance(adopted.identity, adopted.version, inherits_volumes=True)
        await backend.start(new)
        assert get_volume(new.id) == volume
        await backend.stop(new, 0)


async def test_job_leaves_no_volume_behind(fleet: str, image: str) -> None:
    async with open_backend(fleet) as backend:
        version = ServiceVersion(spec=ServiceSpec(image=image, command="sleep 600"))
        job = Instance(ReplicaIdentity(f"{fleet}-job", 0), version)
        await backend.start(job)
        volume = get_volume(job.id)
        await backend.stop(job, 0)
    assert not has_volume(volume)
    assert list_markers(fleet) == []
