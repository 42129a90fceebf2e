"""`up` and `down` on unchanged Compose projects, with the real Docker Compose."""

import json
import os
import shutil
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_networks
from loadbalancer.cli.compose.image import ensure_image
from tests.docker.conftest import ROOT, list_containers
from tests.harness import eventually, free_port, request
from tests.readme import find_commands

SECRET = "s3cret$HOME"

DOCKERFILE = f"""\
FROM {os.environ.get("BASE_IMAGE", "python:3.13-slim")}
COPY app.py release /
ENTRYPOINT ["python", "/app.py"]
"""

WITH_DATABASE = """\
services:
  web:
    build: .
    image: ${COMPOSE_PROJECT_NAME}-app
    command: web
    env_file: secrets.env
    ports: ["127.0.0.1:${PORT}:8000"]
    depends_on:
      migrate: {condition: service_completed_successfully}
  worker:
    image: ${COMPOSE_PROJECT_NAME}-app
    command: worker
    depends_on: [db]
  migrate:
    image: ${COMPOSE_PROJECT_NAME}-app
    command: migrate
    depends_on:
      db: {condition: service_healthy}
  db:
    build: db
    command: store
    volumes: [data:/data]
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8000"]
      interval: 1s
      retries: 100
volumes:
  data:
"""

WITH_SQLITE = """\
services:
  notes:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [data:/data]
volumes:
  data:
"""


class UserProject:
    """A directory with a Compose file, and the commands that its owner would type."""

    def __init__(self, parent: Path) -> None:
        self.name = f"lbtest{uuid.uuid4().hex[:8]}"
        self.port = free_port()
        self.directory = parent / self.name
        self.rows: list[str] = []
        """The rows whose storage was confirmed."""
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("LB_")}
        self._environment["XDG_STATE_HOME"] = str(parent / "state")
        for folder in (self.directory, self.directory / "db"):
            folder.mkdir()
            shutil.copy(ROOT / "tests/replicas/compose_app.py", folder / "app.py")
            (folder / "Dockerfile").write_text(DOCKERFILE)
            (folder / "release").write_text(self.name)
        self.write("release", "one")
        self.write(".env", f"PORT={self.port}\n")
        self.write("secrets.env", f"SECRET='{SECRET}'\n")

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def _run(self, *argv: str, status: int) -> str:
        result = subprocess.run(
            argv, cwd=self.directory, env=self._environment, capture_output=True, text=True, timeout=300
        )
        output = result.stdout + result.stderr
        assert result.returncode == status, output
        assert "s3cret" not in output
        return output

    def loadbalancer(self, *arguments: str, status: int = 0) -> str:
        return self._run(sys.executable, "-m", "loadbalancer", *arguments, status=status)

    def compose(self, *arguments: str) -> None:
        self._run("docker", "compose", *arguments, status=0)

    def get_release(self) -> str | None:
        """Return the version that serves, from a path that a load balancer usually keeps for itself."""
        try:
            return str(request(self.port, "GET", "/lb/status").json["release"])
        except OSError:
            return None

    def list_replicas(self, web: str, template: str = "{{.ID}}") -> list[str]:
        return list_containers(f"{self.name}-{web}.{web}", template)

    def read_releases(self, web: str) -> list[str]:
        """Return the version in each replica of a web service and of its workers."""
        return [docker("exec", id, "cat", "/release") for id in self.list_replicas(web)]

    def list_services(self) -> list[str]:
        """Return the service of each of Compose's containers."""
        filters = [
            f"--filter=label=com.docker.compose.{label}" for label in (f"project={self.name}", "oneoff")
        ]
        template = '{{.Label "com.docker.compose.service"}}'
        return sorted(docker("ps", "--all", *filters, "--format", template).split())

    def get_start(self, service: str) -> str:
        """Return the ID and the start time of a service's container."""
        return docker("inspect", "--format={{.Id}} {{.State.StartedAt}}", f"{self.name}-{service}-1")

    def add_row(self) -> None:
        row = uuid.uuid4().hex[:8]
        response = request(self.port, "POST", f"/rows/{row}", timeout=300)
        assert response.status == 200, response.body
        self.rows.append(row)

    def check_rows(self) -> None:
        assert self.rows
        assert request(self.port, "GET", "/rows").json == self.rows

    @contextmanager
    def steady_requests(self) -> Iterator[None]:
        """Add rows for the duration of the block. Any failed request fails the test."""
        is_done = threading.Event()

        def send() -> None:
            while not is_done.wait(0.1):
                self.add_row()

        with ThreadPoolExecutor(1) as executor:
            sender = executor.submit(send)
            try:
                yield
            finally:
                is_done.set()
            sender.result()

    def remove(self) -> None:
        """Remove everything that has the project's name, whatever state a failed test has left."""
        listing = docker("ps", "--all", "--format", '{{.ID}} {{.Names}} {{.Label "loadbalancer.fleet"}}')
        if containers := [line.split()[0] for line in listing.splitlines() if self.name in line]:
            docker("rm", "--force", "--volumes", *containers)
        remove_networks(*docker("network", "ls", "--quiet", f"--filter=name={self.name}").split())
        if volumes := docker("volume", "ls", "--quiet", f"--filter=name={self.name}").split():
            docker("volume", "rm", *volumes)
        images = docker("images", "--format", "{{.Repository}}:{{.Tag}}").split()
        if own_images := [image for image in images if self.name in image]:
            docker("rmi", "--force", "--no-prune", *own_images)


@pytest.fixture(scope="module")
def own_image() -> None:
    ensure_image(None)


@pytest.fixture
def project(own_image: None, tmp_path: Path) -> Iterator[UserProject]:
    made = UserProject(tmp_path)
    yield made
    made.remove()


def test_a_running_project_gets_deployments_and_rollback(project: UserProject) -> None:
    project.write("compose.yaml", WITH_DATABASE)
    project.compose("build")
    project.compose("up", "--detach")
    eventually(lambda: project.get_release() == "one", "Compose's own container serves")
    project.add_row()
    database = project.get_start("db")

    first_up, next_up, rollback = (line.split()[1:] for line in find_commands("loadbalancer up web"))
    project.loadbalancer(*first_up)
    assert project.list_services() == ["db", "migrate", "web"]
    assert request(project.port, "GET", "/add").json == {"release": "one", "secret": SECRET}
    own = project.get_start("web")
    with project.steady_requests():
        project.write("release", "two")
        project.loadbalancer(*next_up)
        assert project.get_release() == "two"
        assert project.read_releases("web") == ["two", "two"]
        project.write("release", "migrate fails")
        project.loadbalancer("up", status=1)
        assert project.get_release() == "two"
        project.loadbalancer(*rollback)
        assert project.get_release() == "one"
    assert project.read_releases("web") == ["one", "one"]
    assert (project.get_start("db"), project.get_start("web")) == (database, own)

    project.write("release", "three")
    project.compose("up", "--detach", "--build")
    eventually(lambda: project.get_release() == "three", "Compose's own container serves again")
    assert project.list_replicas("web") == []
    assert project.list_services() == ["db", "migrate", "web", "worker"]
    assert project.get_start("db") == database
    project.check_rows()


@pytest.mark.long
def test_the_old_version_outlasts_every_failure(project: UserProject) -> None:
    project.write("compose.yaml", WITH_DATABASE)
    project.loadbalancer("up")
    project.write("release", "web fails")
    project.loadbalancer("up", "--worker", "worker", status=1)
    assert docker("inspect", "--format={{.State.Running}}", f"{project.name}-worker-1") == "true"
    project.write("release", "one")
    project.loadbalancer("up")
    assert project.list_services() == ["db", "migrate", "web"]
    starts = [project.get_start("db"), project.get_start("web")]
    replicas = project.list_replicas("web")
    with project.steady_requests():
        project.loadbalancer("up")
        project.write("Dockerfile", DOCKERFILE + "COPY missing /\n")
        project.loadbalancer("up", status=1)
        project.write("Dockerfile", DOCKERFILE)
        project.write("release", "migrate fails")
        project.loadbalancer("up", status=1)
        assert project.list_replicas("web") == replicas
        project.write("release", "web fails")
        assert "web is broken" in project.loadbalancer("up", status=1)
        assert project.get_release() == "one"
    assert [project.get_start("db"), project.get_start("web")] == starts
    project.check_rows()

    project.compose("down")
    assert (project.list_replicas("web"), project.list_services()) == ([], [])


def test_one_container_at_a_time_has_the_volume_and_down_keeps_it(project: UserProject) -> None:
    project.write("production.yaml", WITH_SQLITE)
    assert "stop-first" in project.loadbalancer("up", "--file", "production.yaml", "--dry-run")
    assert docker("images", "--quiet", f"{project.name}-notes") == ""
    assert docker("volume", "ls", "--quiet", f"--filter=name={project.name}") == ""

    project.loadbalancer("up", "--file", "production.yaml")
    with project.steady_requests():
        project.write("release", "two")
        project.loadbalancer("up")
        project.write("release", "store fails")
        project.loadbalancer("up", status=1)
        assert project.get_release() == "two"

    docker("kill", f"{project.name}-notes-1")  # It cannot remove its replica now.
    project.loadbalancer("down")
    assert (project.list_replicas("notes"), project.list_services()) == ([], [])
    project.write("release", "three")
    project.loadbalancer("up")
    assert len(json.loads(project.loadbalancer("versions", "--json"))["versions"]) == 1
    project.check_rows()

    project.compose("--file", "production.yaml", "down")
    assert (project.list_replicas("notes"), project.list_services()) == ([], [])


def test_a_failed_first_run_blocks_nothing_and_keeps_an_anonymous_volume(project: UserProject) -> None:
    project.write("compose.yaml", WITH_SQLITE.replace("data:/data", "/data"))
    project.compose("up", "--detach")
    eventually(lambda: project.get_release() == "one", "Compose's own container serves")
    project.add_row()
    container = project.get_start("notes")

    project.write("compose.override.yaml", "x-loadbalancer: {replcas: 2}")
    project.loadbalancer("up", status=2)
    assert project.get_start("notes") == container

    project.write("compose.override.yaml", "x-loadbalancer: {response-header: ['X-Price: 5$$']}")
    project.write("release", "store fails")
    project.loadbalancer("up", status=1)
    project.write("release", "two")
    project.loadbalancer("up")
    assert request(project.port, "GET", "/").headers["X-Price"] == "5$"
    project.check_rows()

    replicas = project.list_replicas("notes")
    own = project.get_start("notes")
    project.write("compose.override.yaml", "x-loadbalancer: {max-body: 1000}")
    project.loadbalancer("up")
    assert project.get_start("notes") != own
    assert project.list_replicas("notes") == replicas
    assert request(project.port, "POST", "/", b"x" * 1001).status == 413

    project.loadbalancer("down", "notes")
    assert (project.list_replicas("notes"), project.list_services()) == ([], [])
    assert (
        docker("volume", "ls", "--quiet", f"--filter=label=loadbalancer.choices.project={project.name}") == ""
    )
