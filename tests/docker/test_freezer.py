"""The freeze of real containers."""

from collections.abc import AsyncIterator, Iterator

import pytest
from aiodocker import Docker

from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.client import connect
from loadbalancer.backends.docker.containers.freezer import freeze_containers, thaw_leftovers
from loadbalancer.errors import BackendError
from tests.support.assertions import raises_code


@pytest.fixture
async def engine() -> AsyncIterator[Docker]:
    async with connect() as client:
        yield client


@pytest.fixture
def containers(fleet: str) -> Iterator[list[str]]:
    options = ("--detach", "--network=none", f"--label=test={fleet}")
    ids = [docker("run", *options, "python:3.15-slim", "sleep", "600").strip() for _ in range(3)]
    yield ids
    docker("rm", "--force", *ids)


def list_states(ids: list[str]) -> list[str]:
    return docker("inspect", "--format={{.State.Status}}", *ids).split()


async def test_thaws_only_what_it_has_paused(fleet: str, engine: Docker, containers: list[str]) -> None:
    running, paused, killed = containers
    docker("pause", paused)
    async with freeze_containers(engine, [*containers, "removed"]):
        assert list_states(containers) == ["paused"] * 3
        docker("kill", killed)
    assert list_states(containers) == ["running", "paused", "exited"]

    with raises_code(BackendError, ErrorCode.FREEZE_FAILED):
        async with freeze_containers(engine, containers):
            docker("unpause", running)

    await thaw_leftovers(engine, f"test={fleet}")
    assert list_states(containers) == ["running", "running", "exited"]
