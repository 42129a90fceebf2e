"""Faulty versions of a site with one replica, which the tests of each backend deploy with `up`."""

import json
import shlex
from abc import ABC, abstractmethod
from pathlib import Path

from tests.support.docker.user_project import UserProject
from tests.support.folders import write_files
from tests.support.harness import HttpResponse, LoadBalancer, request
from tests.support.load import background_load
from tests.support.shop_project import describe, get, run_in

PROGRAM = Path(__file__).parents[1] / "replicas/faulty_pages.py"


class Site(ABC):
    """A deployment of `PROGRAM`."""

    @abstractmethod
    def up(self, fault: str, *, status: int) -> str:
        """Deploy a version, assert the exit status, and return the output."""

    @abstractmethod
    def get(self, path: str) -> HttpResponse: ...

    def is_rolling_back(self) -> bool:
        """Return whether the admin API reports a rollback, or False if the test cannot reach that API."""
        return False


class ProjectSite(Site):
    """A site with an `lb.toml`, whose service table also has the lines `keys`."""

    def __init__(self, lb: LoadBalancer, directory: Path, python: str, keys: str = "") -> None:
        self._lb = lb
        self._directory = directory
        self._command = f"{python} -S -c {shlex.quote(PROGRAM.read_text())}"
        self._keys = keys

    def up(self, fault: str, *, status: int) -> str:
        address = "0.0.0.0" if "image" in self._keys else "127.0.0.1"
        table = f"""
            [service.shop]
            host = "shop.test"
            replicas = 1
            heartbeat-timeout = 20
            start-timeout = 90
            command = {json.dumps(f"{self._command} web")}
            env = {{FAULT = "{fault}", HOST = "{address}"}}
            {self._keys}
        """
        if fault == "worker":
            table += f"process.worker.command = {json.dumps(f'{self._command} worker')}"
        result = run_in(
            write_files(self._directory, {"lb.toml": table, "README": "A folder needs a file."}),
            self._lb,
            "up",
        )
        assert result.returncode == status, result.stderr
        return result.stderr

    def get(self, path: str) -> HttpResponse:
        return get(self._lb, path)

    def is_rolling_back(self) -> bool:
        return bool(describe(self._lb, "deploy").get("cause") == "error_rate")


class ComposeSite(Site):
    def __init__(self, project: UserProject) -> None:
        self._project = project
        project.write("app.py", PROGRAM.read_text())

    def up(self, fault: str, *, status: int) -> str:
        project = self._project
        shared = {
            "image": f"{project.name}-app",
            "environment": {"FAULT": fault, "HOST": "0.0.0.0", "PORT": "8000"},
        }
        web = {**shared, "build": ".", "command": "web", "ports": [f"127.0.0.1:{project.port}:8000"]}
        project.write(
            "compose.yaml", json.dumps({"services": {"web": web, "worker": {**shared, "command": "worker"}}})
        )
        return project.loadbalancer("up", "web", "--worker", "worker", status=status)

    def get(self, path: str) -> HttpResponse:
        return request(self._project.port, "GET", path)


def check_failing_home_page(site: Site) -> None:
    """The version is refused with and without clients, and none of them gets a response from it."""
    assert "KeyError: 'STRIPE_KEY'" in site.up("/", status=1)
    with background_load(lambda: site.get("/").status, clients=1) as statuses:
        assert "KeyError: 'STRIPE_KEY'" in site.up("/", status=1)
    assert {*statuses} == {200}


def check_other_failing_page(site: Site) -> None:
    """The version is rolled back to the very process that it had replaced."""
    original = site.get("/").body
    late_statuses = set()

    def send() -> int:
        is_late = site.is_rolling_back()
        status = site.get("/cart").status
        if is_late:
            late_statuses.add(status)
        return status

    with background_load(send, clients=2) as statuses:
        site.up("/cart", status=1)
    assert {*statuses} == {200, 500}
    assert late_statuses <= {200}
    assert site.get("/cart").body == original


def check_all_faults(site: Site) -> None:
    site.up("none", status=0)
    original = site.get("/").body
    check_failing_home_page(site)
    check_other_failing_page(site)
    assert "the queue is unknown" in site.up("worker", status=1)
    assert site.get("/").body == original
