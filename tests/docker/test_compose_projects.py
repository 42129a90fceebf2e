"""`up` and `down` on unchanged Compose projects, with the real Docker Compose."""

import json
import socket

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import DOCKERFILE, SECRET, UserProject
from tests.support.harness import eventually, free_port, request
from tests.support.manual import read_current_manual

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
x-loadbalancer: {bake: 1}
services:
  notes:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [data:/data]
volumes:
  data:
"""


def test_a_running_project_gets_deployments_and_rollback(project: UserProject) -> None:
    project.write("compose.yaml", WITH_DATABASE)
    project.compose("build")
    project.compose("up", "--detach")
    eventually(lambda: project.get_release() == "one", "Compose's own container serves")
    project.add_row()
    database = project.get_start("db")

    (example,) = read_current_manual().find_blocks("loadbalancer up --dry-run  ", "compose.md")
    commands = example.replace("--worker celery", "--worker worker").splitlines()[:3]
    first_up, next_up, rollback = (line.partition("#")[0].split()[1:] for line in commands)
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
        assert "migrate has exited" in project.loadbalancer("up", status=1)
        assert project.get_release() == "two"

        # The failed `up` has left nothing to undo, so only a flag or a version's number leads back.
        assert "rollback --last-successful" in project.loadbalancer(*rollback)
        assert project.get_release() == "two"
        project.loadbalancer(*rollback, "1")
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
        migrated = project.get_start("migrate")
        with project.recording_creations() as created:
            project.loadbalancer("up")
        assert created == []
        assert project.get_start("migrate") != migrated, "as with Compose, each `up` runs the migration"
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

    project.compose("down", "--remove-orphans")
    assert (project.list_replicas("web"), project.list_services()) == ([], [])


@pytest.mark.long  # `test_compose_healthcheck.py` also deploys a service with a volume.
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

    project.compose("--file", "production.yaml", "down", "--remove-orphans")
    assert (project.list_replicas("notes"), project.list_services()) == ([], [])


def test_a_failed_up_restores_the_old_container_with_its_anonymous_volume(project: UserProject) -> None:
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
    assert "store is broken" in project.loadbalancer("up", status=1)
    eventually(lambda: project.get_release() == "one", "Compose's own container serves again")
    assert project.get_start("notes").split()[0] == container.split()[0]
    assert (project.list_replicas("notes"), project.list_services()) == ([], ["notes"])
    project.add_row()
    project.write("release", "two")
    project.loadbalancer("up")
    assert request(project.port, "GET", "/").headers["X-Price"] == "5$"
    assert "/data" in project.loadbalancer("run", "migrate")
    assert project.loadbalancer("exec", "ls", "/data").split() == ["rows.db"]
    project.check_rows()

    replicas = project.list_replicas("notes")
    own = project.get_start("notes")
    project.write("compose.override.yaml", "x-loadbalancer: {max-body: 1000}")
    project.loadbalancer("up")
    assert project.get_start("notes") != own
    assert project.list_replicas("notes") == replicas
    assert request(project.port, "POST", "/", b"x" * 1001).status == 413

    own = project.get_start("notes")
    with socket.create_server(("", free_port())) as taken:
        port = taken.getsockname()[1]
        settings = {"host": "localhost", "tls-local": True, "port": port, "http-port": 0}
        project.write("compose.override.yaml", json.dumps({"x-loadbalancer": settings}))
        assert str(port) in project.loadbalancer("up", status=2)
    assert project.get_start("notes") == own

    project.write("compose.override.yaml", "x-loadbalancer: {max-body: 2000}")
    project.write("release", "store fails")
    assert "store is broken" in project.loadbalancer("up", status=1)
    assert project.get_start("notes").split()[0] == own.split()[0]
    project.check_rows()

    project.loadbalancer("down", "notes", "--yes")
    assert (project.list_replicas("notes"), project.list_services()) == ([], [])
    assert (
        docker("volume", "ls", "--quiet", f"--filter=label=loadbalancer.choices.project={project.name}") == ""
    )
