"""Names fleets on a real Docker Engine, and inspects their containers."""

import re
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state, remove_networks
from tests.support.harness import eventually

ROOT = Path(__file__).parents[3]
SERVER_IMAGE = "loadbalancer-server:latest"

ID_FORMAT = "{{.ID}}"
"""The template of `docker ps` for ids."""

_SET_ASIDE = re.compile(r"-(stopped|left|kept|old)-[0-9a-f]{12}$")


def skip_without_engine() -> None:
    if shutil.which("docker") is None or subprocess.run(["docker", "info"], capture_output=True).returncode:
        pytest.skip("no Docker Engine answers")


def list_containers(fleet: str, template: str = "{{.Names}}", label: str = "loadbalancer.fleet") -> list[str]:
    """List the containers of a fleet in order, also those that have ended, unless they are set aside.

    Args:
        fleet: The name of the fleet.
        template: What to tell of each, as a template of `docker ps`.
        label: The label that has the name.
    """
    arguments = ("--all", "--no-trunc", "--filter", f"label={label}={fleet}", "--format")
    rows = (row.split() for row in docker("ps", *arguments, f"{{{{.Names}}}} {template}").splitlines())
    return sorted(word for name, *words in rows if not _SET_ASIDE.search(name) for word in words)


def list_set_aside(fleet: str) -> list[str]:
    """List the containers that a fleet and its services have stopped and kept on purpose."""
    rows = docker("ps", "--all", "--format", '{{.Names}} {{.Label "loadbalancer.fleet"}}').splitlines()
    return sorted(
        name
        for name, _, owner in (row.partition(" ") for row in rows)
        if owner.startswith(fleet) and _SET_ASIDE.search(name)
    )


def wait_for_health(container: str, state: str = "healthy") -> None:
    """Wait until the health check of a container says something."""
    show = ("inspect", "--format", "{{.State.Health.Status}}", container)
    eventually(lambda: docker(*show) == state, f"{container} is {state}")


@contextmanager
def new_fleet() -> Iterator[str]:
    """Yield a new name of a fleet. Afterwards, no container or network of the fleet may be left.

    What should run stays written down, so that the next start goes on with it. It is removed here.
    """
    name = f"test-{uuid.uuid4().hex[:8]}"
    yield name
    label = ("--quiet", "--filter", f"label=loadbalancer.fleet={name}")
    left = list_containers(name)
    networks = docker("network", "ls", *label).split()
    claims = docker("volume", "ls", *label).split()  # of a load balancer that a test has killed
    if containers := [*left, *list_set_aside(name)]:
        docker("rm", "--force", *containers)
    leaked_networks = remove_networks(*networks)
    if claims:
        docker("volume", "rm", *claims)
    remove_fleet_state(name)
    assert (left, leaked_networks) == ([], []), "containers or networks were left behind"
