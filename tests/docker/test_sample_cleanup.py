"""`docker compose run --rm clean` removes what the samples have left, and nothing else."""

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from tests.support.docker.engine import ROOT
from tests.support.docker.project import ComposeProject
from tests.support.harness import eventually
from tests.support.readme import find_commands

pytestmark = pytest.mark.usefixtures("images")

# The tests add replicas with names of their own, because `test_compose.py` needs `Server-1`.
WITHOUT_REPLICAS = {"LB_REPLICAS": "0", "LB_START_TIMEOUT": "120", "LB_HEARTBEAT_TIMEOUT": "30"}

TOKENS = "/var/lib/loadbalancer/admin-tokens"


def list_objects(project):
    """Return the containers, volumes, networks and image tags that have the project's name in theirs."""
    listings = [
        docker("ps", "--all", "--format", "{{.Names}}"),
        docker("volume", "ls", "--quiet"),
        docker("network", "ls", "--format", "{{.Name}}"),
        docker("images", "--format", "{{.Repository}}:{{.Tag}}"),
    ]
    return {name for listing in listings for name in listing.split() if project.name in name}


def add_replica(project):
    eventually(lambda: project.state() is not None, "the load balancer serves")
    assert project.call("POST", "/add", {"n": 1, "hostnames": [f"{project.name}-1"]}).status == 200


def test_documented_command_removes_every_variant_after_a_forced_stop():
    (command,) = find_commands("docker compose run --rm clean", "docs/reference/serve.md")

    with ComposeProject(**WITHOUT_REPLICAS) as project:
        add_replica(project)
        project.run("--env-file", str(ROOT / "server/bookings/sqlite.env"), "up", "--detach")
        add_replica(project)
        project.run("kill", "lb")
        assert {f"{project.name}-1", f"{project.name}_bookings"} < list_objects(project)

        project.run(*command.split()[2:])

        assert list_objects(project) == set()


@pytest.mark.parametrize("suffix", ["-likes", pytest.param("-shop", marks=pytest.mark.long)])
def test_own_application_stays_until_it_is_named(image_with, suffix):
    # A sample has a volume of this name too.
    own = {
        "LB_IMAGE": image_with("exec python -m server"),
        "LB_VOLUME": "bookings:/data",
        "FLEET_SUFFIX": suffix,
        "LB_ADMIN_GUESTS": "true",
    }

    with ComposeProject(**WITHOUT_REPLICAS, **own) as project:
        try:
            add_replica(project)
            replicas = project.wait_until_up(f"{project.name}-1")

            # The state volume stays too, but without the token that a sample has left there.
            folders = (f"{TOKENS}/{project.name}{suffix}", f"{TOKENS}/{project.name}")
            project.run("exec", "-T", "--user", "65532", "lb", "cp", "-a", *folders)
            assert project.name + suffix in project.run("run", "--rm", "clean")
            assert project.run("exec", "-T", "lb", "ls", TOKENS).split() == [project.name + suffix]
            assert project.wait_until_up(f"{project.name}-1") == replicas

            output = project.run("run", "--rm", "clean", "--also", suffix.removeprefix("-"))
            assert f"docker volume rm {project.name}_bookings" in output

            # By now, no saved state says whose volume it is.
            project.run("run", "--rm", "clean")
            assert list_objects(project) == {f"{project.name}_bookings"}
        finally:
            project.run("down")
            remove_fleet_state(project.name + suffix)
            docker("volume", "rm", "--force", f"{project.name}_bookings")


def test_fleet_of_processes_keeps_its_state():
    with ComposeProject(**WITHOUT_REPLICAS, LB_BACKEND="process") as project:
        add_replica(project)

        with pytest.raises(AssertionError, match="LB_BACKEND=process"):
            project.run("run", "--rm", "clean", LB_BACKEND="")
        project.wait_until_up(f"{project.name}-1")

        # Without the container, only the files in the volume show that this fleet exists.
        project.run("down")
        output = project.run("run", "--rm", "clean", LB_BACKEND="")
        assert f"docker volume rm {project.name}_certificates" in output

        project.run("up", "--detach")
        project.wait_until_up(f"{project.name}-1")
