"""The variants of `docker-compose.yml` do not inherit each other's service or replica count."""

from analysis.harness.docker_cli import remove_fleet_state
from tests.support.docker.engine import ROOT, list_containers
from tests.support.docker.project import ComposeProject

NAMES = ("Server-1", "Server-2", "Server-3")


def test_each_variant_has_its_own_state(images: None) -> None:
    coursework = ("--env-file", str(ROOT / "server/coursework/fleet.env"))

    with ComposeProject() as project:
        try:
            project.wait_until_up(*NAMES)
            assert project.call("DELETE", "/rm", {"n": 2}).status == 200

            # Without `down`, Compose replaces the load balancer, which must not leave its replicas behind.
            project.run(*coursework, "up", "--detach")
            project.wait_until_up(*NAMES)
            greeting = project.call("GET", "/home").json["message"]
            assert greeting in {f"Hello from Server: {number}" for number in (1, 2, 3)}
            assert list_containers(project.fleet) == []

            project.run("up", "--detach")
            project.wait_until_up("Server-1")
            assert project.call("GET", "/home").json["message"] == "Hello from Server: Server-1"
        finally:
            project.run("down")
            remove_fleet_state(f"{project.name}-coursework")
