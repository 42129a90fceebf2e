"""The rows of `tests/e2e/deploy/test_verdict.py` that need containers or a Compose project."""

import json
from pathlib import Path

import pytest

from analysis.harness.docker_cli import remove_fleet_state
from loadbalancer.cli.compose.reading.choices import read_choices
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.user_project import BASE_IMAGE, UserProject
from tests.support.faulty_versions import make_version
from tests.support.harness import REPLICA_PROGRAMS, request
from tests.support.sites import ProjectSite
from tests.support.verdicts import assert_agrees

pytestmark = pytest.mark.wording

FRONTEND = """
import os, signal, socket, urllib.request
from http.server import BaseHTTPRequestHandler, HTTPServer

signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
address = socket.gethostbyname(os.environ["UPSTREAM"])

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = urllib.request.urlopen(f"http://{address}:8000/").read()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)

HTTPServer(("", 80), Handler).serve_forever()
"""
"""A proxy that looks its upstream up only once, and exits if that fails, as nginx does."""


def test_container_with_a_failing_page(fleet: str, tmp_path: Path) -> None:
    with DockerBalancer(fleet, "--image", BASE_IMAGE, replicas=0) as lb:
        site = ProjectSite(lb, tmp_path, "python", image=BASE_IMAGE)
        output = site.up(make_version("/"), status=1)
        is_good = site.get("/").status == 200
        assert_agrees(1, output, gets_target=is_good, gets_any=is_good)
    remove_fleet_state(f"{fleet}.shop")


class ProxiedProject:
    """A Compose project whose only published port is that of a proxy, which has no telling name."""

    def __init__(self, project: UserProject) -> None:
        self._project = project

    def write(self, release: str, upstream: str = "web", python: str = "python") -> None:
        """Write the file. The releases "/" and "crash" are faulty."""
        program = "exit(1)" if release == "crash" else (REPLICA_PROGRAMS / "faulty_pages.py").read_text()
        web = {
            "image": BASE_IMAGE,
            "command": [python, "-S", "-c", program, "web"],
            "environment": {"FAULT": release, "HOST": "0.0.0.0", "PORT": "8000"},
            "expose": [8000],
        }
        frontend = {
            "image": BASE_IMAGE,
            "command": ["python", "-S", "-c", FRONTEND],
            "environment": {"UPSTREAM": upstream},
            "ports": [f"127.0.0.1:{self._project.port}:80"],
            "depends_on": ["web"],
        }
        model = {"services": {"web": web, "frontend": frontend}, "x-loadbalancer": {"bake": 0}}
        self._project.write("compose.yaml", json.dumps(model))

    def check(self, *arguments: str, target: str, status: int) -> None:
        """Run a command that is to make the release `target` serve, and ask a client whether it has."""
        output = self._project.loadbalancer(*arguments, status=status)
        try:
            served = request(self._project.port, "GET", "/").body.decode().partition(" ")[0]
        except OSError:
            served = ""

        # The streams arrive separately, so the last line of a success is that with the version.
        if status == 0:
            output = [line for line in output.splitlines() if line.startswith("Version")][-1]
        assert_agrees(status, output, gets_target=served == target, gets_any=bool(served))


def test_compose_project_behind_its_own_proxy(project: UserProject) -> None:
    site = ProxiedProject(project)
    site.write("one")
    project.compose("up", "--detach")

    # A failed takeover is undone and forgotten.
    site.write("/")
    site.check("up", "web", target="/", status=1)
    assert read_choices(project.name).webs == {}

    site.write("two")
    before = project.get_start("frontend")
    site.check("up", "web", target="two", status=0)
    assert project.get_start("frontend") != before

    # The name in the proxy's configuration is invalid, so the lookup fails without a query.
    site.write("two", upstream="web..")
    site.check("up", target="two", status=1)
    assert "frontend" in project.loadbalancer("status")


@pytest.mark.long
def test_up_names_a_dependency_that_has_crashed(project: UserProject) -> None:
    ProxiedProject(project).write("one")
    model = json.loads((project.directory / "compose.yaml").read_text())
    model["services"]["cache"] = {"image": BASE_IMAGE, "command": "false"}
    model["services"]["web"]["depends_on"] = ["cache"]
    project.write("compose.yaml", json.dumps(model))

    assert "warning: cache has exited with status 1" in project.loadbalancer("up", "web")


@pytest.mark.long
def test_remaining_faults_of_a_compose_project(project: UserProject) -> None:
    site = ProxiedProject(project)
    site.write("one")
    site.check("up", "web", target="one", status=0)

    for release, python in (("/", "python"), ("crash", "python"), ("two", "/no/such/program")):
        site.write(release, python=python)
        site.check("up", target=release, status=1)

    project.compose("stop", "frontend")
    site.check("deploy", "--yes", "--bake", "0", "--env", "FAULT=three", target="three", status=1)
    site.check("rollback", target="one", status=1)
