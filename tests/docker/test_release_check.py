"""This command line against 1.14.0 in a Compose project, behind a standby, and on a server from `setup`."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.cli.compose.reading.image import ensure_image
from tests.support.deployments import run_cli
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.systemd_server import LOGIN, run_server
from tests.support.docker.user_project import UserProject
from tests.support.election import extend_election_timeouts
from tests.support.folders import write_files
from tests.support.releases import BEFORE_2_0, Installation, extract_release

NOTES = """\
services:
  notes:
    build: .
    command: store
    ports: ["127.0.0.1:${PORT}:8000"]
    volumes: [/data]
"""


def test_up_upgrades_a_compose_project_that_other_commands_refuse(
    project: UserProject, tmp_path: Path
) -> None:
    folder = tmp_path / "release"
    old = Installation(BEFORE_2_0, folder)
    image = f"{project.name}-old"
    (folder / ".dockerignore").write_text("**/__pycache__")
    dockerfile = (
        f"FROM {ensure_image(None)}\nCOPY . /old\nENV PYTHONPATH=/old\n"
        "RUN python -m compileall -q /old/loadbalancer\n"
    )
    docker("build", "--tag", image, "--file=-", str(folder), stdin=dockerfile)

    project.write("compose.yaml", NOTES)
    with project.setting(**old.env):
        project.loadbalancer("up", "notes", "--lb-image", image)
    project.add_row()
    replicas = project.list_replicas("notes")

    assert "run `loadbalancer up`" in " ".join(project.loadbalancer("restart", status=1).split())
    assert project.list_replicas("notes") == replicas

    # The plan of the settings comes from the old load balancer.
    project.write("compose.override.yaml", "x-loadbalancer: {eject-after: 7}")
    assert "eject-after" in project.loadbalancer("up", "--dry-run")

    project.write("release", "two")
    project.loadbalancer("up")
    assert project.get_release() == "two"
    project.check_rows()
    project.loadbalancer("status")

    project.write("release", "three")
    with project.setting(**old.env):
        assert "from before 2.0" in " ".join(project.loadbalancer("up", status=1).split())
    assert project.get_release() == "two"


@pytest.mark.usefixtures("images")
def test_new_standby_does_not_hide_an_old_leader(fleet: str, tmp_path: Path) -> None:
    leader = DockerBalancer(fleet, "--standby", replicas=1, env=Installation(BEFORE_2_0, tmp_path).env)
    standby = DockerBalancer(fleet, "--standby", replicas=0)
    with extend_election_timeouts(leader), extend_election_timeouts(standby):
        leader.wait_for(LogCode.STANDBY_CONNECTED)

        assert run_cli(standby, "add", "1").error_code is ErrorCode.UNSUPPORTED_BY_SERVER
        assert len(leader.members()) == 1


@pytest.mark.long
def test_setup_upgrades_a_server_that_other_commands_refuse(tmp_path: Path) -> None:
    old = extract_release(BEFORE_2_0, tmp_path / "release", (".",))
    url = ("--url", f"ssh://{LOGIN}")
    with run_server(tmp_path) as server:
        write_files(server.project, {"lb.toml": '[service.shop]\nstatic = "site"', "site/index.html": "one"})
        server.client("setup", LOGIN, "--backend", "process", "--yes", sources=old)
        server.client("up", *url, sources=old)

        assert f"loadbalancer setup {LOGIN}`" in " ".join(server.client("down", *url, status=1).split())
        server.client("backup", str(tmp_path / "backup.tar"), *url)

        server.client("setup", LOGIN, "--yes")
        assert "nothing changes" in server.client("up", *url)
