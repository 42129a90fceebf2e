"""What commands say about the files and containers that they remove from a Compose project."""

import re
import subprocess

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import BASE_IMAGE, DOCKERFILE, UserProject
from tests.support.harness import eventually, request

COMPOSE_FILE = """\
services:
  ledger:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
"""

LOSS = "would lose: /data/rows.db"


@pytest.mark.long
def test_a_database_is_discarded_only_with_consent(project: UserProject) -> None:
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    project.write("compose.yaml", COMPOSE_FILE)
    project.loadbalancer("up")
    project.add_row()
    project.write("compose.override.yaml", "x-loadbalancer: {start-timeout: 99}")
    project.loadbalancer("up")
    assert LOSS not in project.loadbalancer("rollback", "1")  # Both versions use the same container.
    assert LOSS in project.loadbalancer("deploy", "--env", "A=1", status=1)
    project.check_rows()

    assert LOSS in project.loadbalancer("deploy", "--env", "A=1", "--bake", "0", "--yes")
    project.rows.clear()
    project.add_row()
    assert LOSS in project.loadbalancer("rollback", status=1)
    project.check_rows()
    assert LOSS in project.loadbalancer("rollback", "--yes")
    assert request(project.port, "GET", "/rows").json == []

    project.rows.clear()
    project.add_row()
    assert LOSS in project.loadbalancer("down", status=1)
    project.check_rows()
    assert "ledger: removed" in project.loadbalancer("down", "--yes")


@pytest.mark.long
def test_up_returns_to_the_replica_that_compose_down_has_left(project: UserProject) -> None:
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    project.write("compose.yaml", COMPOSE_FILE)
    project.loadbalancer("up")
    project.add_row()

    project.compose("down")
    assert LOSS not in project.loadbalancer("up")
    project.check_rows()

    project.compose("down")
    project.write("compose.override.yaml", "services: {ledger: {environment: [A=1]}}")
    assert LOSS in project.loadbalancer("up", status=1)
    project.loadbalancer("up", "--yes")
    assert request(project.port, "GET", "/rows").json == []

    project.loadbalancer("rollback", "--yes")
    project.check_rows()


@pytest.mark.long
def test_the_question_comes_before_the_dependencies_change(project: UserProject) -> None:
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    project.write("compose.yaml", COMPOSE_FILE + "  cache: {build: db, command: worker}\n")
    project.loadbalancer("up")
    project.add_row()
    cache = project.get_start("cache")

    edit = "services: {cache: {environment: [A=1]}}\nx-loadbalancer: {heartbeat-path: /health}"
    project.write("compose.override.yaml", edit)
    assert LOSS in project.loadbalancer("up", status=1)
    assert project.get_start("cache") == cache
    project.check_rows()


@pytest.mark.long
def test_a_failed_up_keeps_the_counts_and_a_repeated_down_says_so(project: UserProject) -> None:
    worker = "  mailer:\n    build: .\n    command: worker\n"
    scaled = "    deploy: {replicas: 2}\n"
    project.write("compose.yaml", COMPOSE_FILE + scaled + worker + scaled)
    project.loadbalancer("up", "--worker", "mailer")
    project.write("compose.yaml", COMPOSE_FILE + worker)
    project.write("release", "store fails")
    project.loadbalancer("up", status=1)
    eventually(lambda: project.read_releases("ledger") == ["one"] * 4, "all replicas run as before")

    assert "ledger: removed" in project.loadbalancer("down")
    assert "already removed" in project.loadbalancer("down")


def test_scale_to_zero_keeps_a_database_outside_a_volume(project: UserProject) -> None:
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    project.write("compose.yaml", COMPOSE_FILE)
    project.loadbalancer("up")
    project.add_row()

    sleeps = "x-loadbalancer:\n  target-concurrency: 5\n  min-replicas: 0\n  sleep-after: 1\n"
    project.write("compose.override.yaml", sleeps)
    assert "/data/rows.db; autoscaling" in project.loadbalancer("up", "--dry-run")
    assert "/data/rows.db; autoscaling" in project.loadbalancer("up", status=1)
    project.loadbalancer("up", "--yes")
    eventually(lambda: "disposable" in project.loadbalancer("status"), "the container is kept")
    project.check_rows()
    assert "rows.db" not in project.loadbalancer("up")

    project.write("compose.override.yaml", sleeps + "  disposable: [/data/rows.db]\n")
    project.loadbalancer("up")
    eventually(lambda: not project.list_replicas("ledger"), "the service sleeps")

    project.write("compose.override.yaml", "{}")
    project.loadbalancer("up")
    assert request(project.port, "GET", "/rows").json == []


def test_status_names_the_container_to_copy_from(project: UserProject) -> None:
    # Another project's container has the name of the replica.
    hostname = f"{project.name}-1"
    docker("create", "--name", hostname, BASE_IMAGE)
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    project.write("compose.yaml", COMPOSE_FILE.replace("ledger", project.name))
    project.loadbalancer("up")
    project.add_row()

    sleeps = "x-loadbalancer: {target-concurrency: 5, min-replicas: 0, sleep-after: 1}"
    project.write("compose.override.yaml", sleeps)
    project.loadbalancer("up", "--yes")
    eventually(lambda: "how to copy" in project.loadbalancer("status"), "the container is kept")

    (container,) = project.list_replicas(project.name, "{{.Names}}")
    assert container != hostname
    assert f"{container} has written data" in project.loadbalancer("status")


def test_a_second_writer_is_refused_in_a_dry_run_too(project: UserProject) -> None:
    project.write("compose.yaml", COMPOSE_FILE + "    volumes: [data:/data]\nvolumes: {data: }\n")
    project.loadbalancer("up")

    project.write("compose.override.yaml", "x-loadbalancer: {target-concurrency: 5}")
    assert "set max-replicas to 1" in project.loadbalancer("up", "--dry-run", status=2)
    assert "set max-replicas to 1" in project.loadbalancer("up", status=2)
    assert "update-order" in project.loadbalancer("scale", "2", status=1)


def test_the_advised_volume_is_a_valid_edit_that_a_dry_run_cannot_compare(project: UserProject) -> None:
    project.write("Dockerfile", DOCKERFILE + "WORKDIR /data\n")
    project.write("compose.yaml", COMPOSE_FILE)
    assert "does not compare" not in project.loadbalancer("up", "--dry-run")
    project.loadbalancer("up")
    project.add_row()

    project.write("release", "two")
    assert "does not compare" in project.loadbalancer("up", "--dry-run")

    advice = project.loadbalancer("scale", "0", status=1)
    mounts, declared = re.search(r"add (\[.*?\]) to the .* and `(.*?)` to the top-level", advice).groups()
    project.write("compose.yaml", f"{COMPOSE_FILE}    volumes: {mounts}\nvolumes:\n  {declared}\n")
    assert "does not compare" in project.loadbalancer("up", "--dry-run")

    steps = re.findall(
        r"^    ((?:loadbalancer|docker) .*)", project.loadbalancer("up", status=1), re.MULTILINE
    )
    for step in steps:
        if step.startswith("docker"):
            subprocess.run(step, shell=True, check=True, timeout=300)
        else:
            assert "does not compare" not in project.loadbalancer(*step.split()[1:])
    assert project.get_release() == "two"
    project.check_rows()


def test_a_lower_limit_lowers_the_count(project: UserProject) -> None:
    project.write("compose.yaml", COMPOSE_FILE)
    project.loadbalancer("up")
    project.loadbalancer("scale", "2")

    project.write("compose.override.yaml", "x-loadbalancer: {max-replicas: 1}")
    project.loadbalancer("up")
    assert len(project.list_replicas("ledger")) == 1
