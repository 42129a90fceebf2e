"""Several web services of a Compose project change as one."""

import pytest

from tests.support.docker.user_project import UserProject
from tests.support.harness import free_port, request

pytestmark = pytest.mark.long

COMPOSE_FILE = """\
x-loadbalancer: {bake: 0}
services:
  api: {build: ., command: web, ports: ["127.0.0.1:${PORT}:8000"]}
  admin: {build: db, command: web, ports: ["127.0.0.1:${ADMIN_PORT}:8000"], depends_on: [api]}
"""


def test_they_fail_and_roll_back_together(project: UserProject) -> None:
    admin_port = free_port()
    project.write("compose.yaml", COMPOSE_FILE)

    def up(api: str, admin: str, *, status: int = 0, port: int = project.port) -> None:
        project.write(".env", f"PORT={port}\nADMIN_PORT={admin_port}\n")
        project.write("release", api)
        project.write("db/release", admin)
        print(project.loadbalancer("up", "api", "admin", status=status))

    def roll_back(*, status: int = 0) -> None:
        print(project.loadbalancer("rollback", status=status))

    def get_releases() -> list[str]:
        return [request(port, "GET", "/").json["release"] for port in (project.port, admin_port)]

    up("one", "one")
    up("two", "two")
    assert get_releases() == ["two", "two"]

    # `api` has switched by the time that `admin` fails, and the failure leaves nothing to undo.
    up("three", "web fails", status=1)
    assert get_releases() == ["two", "two"]
    roll_back()
    assert get_releases() == ["two", "two"]

    # A new port needs a new load balancer, which is undone too.
    up("three", "web fails", status=1, port=free_port())
    assert get_releases() == ["two", "two"]
    assert project.list_services() == ["admin", "api"]

    up("four", "four")
    roll_back()
    assert get_releases() == ["two", "two"]
    roll_back(status=1)

    up("two", "five")
    roll_back()
    assert get_releases() == ["two", "two"]
