"""Follows the Django tutorial in docs/guides/django.md with Docker, up to a form over HTTPS."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from tests.support.django_tutorial import DOMAIN, TutorialProject, find_block, make_project_file
from tests.support.docker.engine import list_containers
from tests.support.harness import LoadBalancer, eventually


@pytest.fixture
def server_options(fleet: str) -> Iterator[tuple[str, ...]]:
    """Yield the options of an empty server, and then remove what the tutorial has left on the engine."""
    for image in ("postgres:17", "redis:8"):
        if not docker("images", "--quiet", image):
            pytest.skip(f"no image {image}")
    yield ("--backend", "docker", "--empty", "--fleet", fleet)
    for service in ("shop", "db", "redis"):
        if left := list_containers(f"{fleet}.{service}"):
            docker("rm", "--force", *left)
        remove_fleet_state(f"{fleet}.{service}")
    docker("volume", "rm", "--force", f"{fleet}-db-data", f"{fleet}-redis-data")
    tags = docker("images", "--format", "{{.Repository}}:{{.Tag}}").split()
    if own := [tag for tag in tags if fleet in tag]:
        docker("rmi", *own)


@pytest.mark.timeout(1200)
@pytest.mark.long
def test_django_tutorial_with_docker(fleet: str, server_options: tuple[str, ...], tmp_path: Path) -> None:
    with LoadBalancer(*server_options, replicas=None) as lb:
        shop = TutorialProject(tmp_path, lb.port)
        shop.create()
        shop.write("Dockerfile", find_block("# Dockerfile"))
        shop.run(find_block(r"printf '%s\n'"))
        project_file = make_project_file(with_docker=True)
        shop.deploy_and_roll_back(project_file.replace('volume = "', f'volume = "{fleet}-'))

    certificates = tmp_path / "certificates"
    with LoadBalancer(
        *server_options, "--tls-local", "--acme-folder", str(certificates), replicas=None
    ) as lb:
        site = f"https://{DOMAIN}:{lb.port}"
        curl = f"curl --silent --cacert {certificates}/local/root.crt --resolve {DOMAIN}:{lb.port}:127.0.0.1"
        eventually(lambda: shop.run(f"{curl} {site} || true") == "Version 1\n", "the shop has resumed", 120)

        curl += f" --cookie-jar jar --cookie jar --write-out ' %{{http_code}}' {site}/admin/login/"
        form = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', shop.run(curl))
        assert form
        response = shop.run(f"{curl} --header 'Origin: {site}' --data csrfmiddlewaretoken={form[1]}")
        assert response.endswith(" 200"), "the form is accepted, and asks for the password"
