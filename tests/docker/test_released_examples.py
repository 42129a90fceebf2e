"""The Compose files and the Django tutorials of earlier releases work with the current images."""

from pathlib import Path

import pytest

from tests.support.docker.project import ComposeProject
from tests.support.docker.user_project import UserProject
from tests.support.harness import eventually
from tests.support.manual import list_released_examples
from tests.support.released_tests import TUTORIAL_TESTS, run_released_test
from tests.support.releases import RELEASES, WITH_BACKUPS, extract_release

PROJECT_OF_THE_GUIDE = """\
services:
  web:
    build: .
    command: web
    ports: ["127.0.0.1:${PORT}:8000"]
  celery:
    build: .
    command: worker
"""


def add_replica(project: ComposeProject) -> str:
    """Start a replica with a name that no other test uses, and return that name."""
    name = f"{project.name}-1"
    assert project.call("POST", "/add", {"n": 1, "hostnames": [name]}).status == 200
    return name


@pytest.mark.sampled
@pytest.mark.parametrize("commit", RELEASES[::-1])
def test_compose_file_serves_the_sample(images: None, tmp_path: Path, commit: str) -> None:
    checkout = extract_release(commit, tmp_path, (".",))
    with ComposeProject("", checkout, LB_REPLICAS="0") as project:
        name = add_replica(project)
        assert project.call("GET", "/home").json["message"] == f"Hello from Server: {name}"


@pytest.mark.long
@pytest.mark.parametrize("service", ["likes", "ratings", "bookings"])
def test_env_file_selects_its_sample(images: None, tmp_path: Path, service: str) -> None:
    # All releases with these files had the same ones. They did not yet give each sample a fleet of its own.
    checkout = extract_release(WITH_BACKUPS, tmp_path, (".",))
    project = ComposeProject(service, checkout, LB_REPLICAS="0", LB_START_TIMEOUT="120")
    project.fleet = project.name

    with project:
        add_replica(project)
        eventually(lambda: project.call("GET", "/page").status == 200, "the sample serves its page")
        assert service.encode() in project.call("GET", "/page").body.lower()


def test_up_accepts_the_settings_of_the_guides(tmp_path: Path) -> None:
    """The settings ask a public CA for certificates, so this test stops at the plan."""
    overrides = [
        example.text
        for example in list_released_examples()
        if example.text.startswith(("x-loadbalancer:", "services:\n  web:"))
    ]
    assert len(overrides) >= 3

    project = UserProject(tmp_path)
    for override in overrides:
        # One example gives its web service another name.
        web = "api" if "api:" in override else "web"
        project.write("compose.yaml", PROJECT_OF_THE_GUIDE.replace("web:", f"{web}:"))
        project.write("compose.override.yaml", override)
        assert "celery" in project.loadbalancer("up", web, "--worker", "celery", "--dry-run")


@pytest.mark.long
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("commit", TUTORIAL_TESTS["with Docker"])
def test_django_tutorial_works_with_docker(images: None, tmp_path: Path, commit: str) -> None:
    run_released_test(commit, TUTORIAL_TESTS["with Docker"][commit], tmp_path)
