"""A failing `healthcheck` and a failing deployment, on a real engine. The rules are tested in memory, in
`tests/unit/platform/control/test_compose_healthchecks.py`.
"""

import json

from analysis.harness.docker_cli import docker
from tests.support.docker.user_project import UserProject
from tests.support.harness import eventually

NOTES = """\
services:
  notes:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [data:/data]
    healthcheck: {test: [CMD, test, "!", -e, /tmp/degraded], interval: 1s, retries: 1}
volumes: {data: {}}
"""

CANNOT_START = "services: {notes: {entrypoint: ['false']}}"


def test_the_container_outlives_a_failing_check_and_a_failed_deployment(project: UserProject) -> None:
    def get_state() -> str:
        status = docker("exec", f"{project.name}-notes-1", "loadbalancer", "status", "--json")
        return str(json.loads(status)["status"]["services"][0]["state"])

    project.write("compose.yaml", NOTES)
    project.loadbalancer("up")
    (replica,) = project.list_replicas("notes")

    docker("exec", replica, "touch", "/tmp/degraded")
    eventually(lambda: get_state() == "impaired", "the status reports the failing check")
    assert project.get_release() == "one"

    project.write("compose.override.yaml", CANNOT_START)
    project.loadbalancer("up", status=1)
    assert project.get_release() == "one"
    eventually(lambda: project.list_replicas("notes") == [replica], "only the old container is left")
    docker("exec", replica, "test", "-e", "/tmp/degraded")

    project.write("compose.override.yaml", "services: {}")
    project.write("release", "two")
    project.loadbalancer("up")
    assert project.get_release() == "two"
    eventually(lambda: replica not in project.list_replicas("notes"), "the old container is removed")
