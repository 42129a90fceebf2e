"""The sample follows Docker's habits: an edit, `up --build`, `down` and `down -v`."""

import re
import shutil

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.engine import ROOT
from tests.support.docker.project import ComposeProject
from tests.support.harness import eventually
from tests.support.readme import check_benchmark, run_console_examples

# The test moves the tags that all other tests use.
pytestmark = [pytest.mark.exclusive, pytest.mark.timeout(900)]

REPOSITORIES = ("loadbalancer", "loadbalancer-server")
NAMES = ("Server-1", "Server-2", "Server-3")

ROUTE = '    @app.get("/heartbeat")'
FAULTY_HANDLER = """\
    @app.get("/bug")
    async def bug():
        print("a print of the handler")
        return {}["missing"]

"""


@pytest.fixture
def checkout(images, tmp_path):
    """A copy of the repository that has lost its file modes, and whose builds are undone afterwards."""
    copy = tmp_path / "checkout"
    shutil.copytree(
        ROOT,
        copy,
        ignore=shutil.ignore_patterns(".git", ".venv", ".*cache", "node_modules", "build", "tests"),
    )
    for path in copy.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)

    for repository in REPOSITORIES:
        docker("tag", f"{repository}:latest", f"{repository}:before-edit")

    yield copy

    for repository in REPOSITORIES:
        docker("tag", f"{repository}:before-edit", f"{repository}:latest")
        docker("rmi", f"{repository}:before-edit")


def get_image_id(name):
    return docker("image", "inspect", "--format", "{{.Id}}", name)


def collect_greetings(project):
    return {project.call("GET", "/home").json["message"] for _ in range(200)}


def test_edit_rebuild_and_reset(checkout):
    with ComposeProject("", checkout, LOADBALANCER_COMPILE="0", LOADBALANCER_TAG="") as project:
        project.wait_until_up(*NAMES)
        run_console_examples("curl", project.port)
        assert not re.search(r"Server-\d \| ", project.run("logs"))
        assert project.call("POST", "/add", {"n": 2, "hostnames": ["S4", "S5"]}).status == 200

        app = checkout / "server/app.py"
        app.write_text(
            app.read_text().replace("Hello from", "Howdy from").replace(ROUTE, FAULTY_HANDLER + ROUTE)
        )
        project.run("up", "--build", "--wait")
        five = {f"Howdy from Server: {name}" for name in (*NAMES, "S4", "S5")}
        assert collect_greetings(project) == five
        assert project.call("GET", "/lb/logs").status == 200, "an edited sample stays open to guests"

        assert project.call("GET", "/bug").status == 500
        eventually(lambda: "KeyError" in project.run("logs"), "the traceback is in the log")
        log = project.run("logs", "--no-log-prefix")
        assert (log.count(" | a print of the handler"), log.count(" | KeyError: 'missing'")) == (1, 1)

        with (checkout / "Dockerfile.server").open("a") as dockerfile:
            dockerfile.write("ENV EDITED=yes\n")
        project.run("up", "--build", "--wait")
        assert docker("exec", "S4", "printenv", "EDITED").strip() == "yes"

        # Each build has moved the shared tags. Now another clone takes them.
        for repository in REPOSITORIES:
            assert get_image_id(f"{repository}:latest") == get_image_id(f"{repository}:{project.name}")
            docker("tag", f"{repository}:before-edit", f"{repository}:latest")

        project.run("down")
        project.run("up", "--wait")
        assert collect_greetings(project) == five

        project.run("down", "-v")
        project.run("up", "--wait")
        assert collect_greetings(project) == {f"Howdy from Server: {name}" for name in NAMES}
        check_benchmark(project.run("run", "--rm", "load"))

        deployed = project.run("exec", "-T", "lb", "loadbalancer", "deploy", "--bake", "0")
        assert f":{project.port}/home" in deployed
        assert project.call("GET", "/lb/logs").status == 200
