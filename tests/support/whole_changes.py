"""A change of code and request settings at once, which the tests of each backend make under load."""

import json
import shlex
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import chdir
from pathlib import Path
from typing import Any

from tests.support.deployments import url_of
from tests.support.docker.user_project import UserProject
from tests.support.folders import write_files
from tests.support.harness import HttpResponse, LoadBalancer, loadbalancer, request
from tests.support.load import background_load
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY

PROGRAM = Path(__file__).parents[1] / "replicas/strict_settings.py"

PUBLIC = {"host": ["shop.test", "old.test"], "path": "/api", "request-header": "X-Version: public"}
PRIVATE = {
    "host": "shop.test",
    "path": "/api",
    "strip-path": True,
    "request-header": "X-Version: private",
    "basic-auth": [ANN_ENTRY],
}
PAGES = {"public": "/api/page", "private": "/page", "broken": "/page"}
"""The path at which each version of `PROGRAM` expects its page."""


class Site(ABC):
    """A deployment of `PROGRAM`."""

    port: int

    @abstractmethod
    def write(self, variables: Mapping[str, str], keys: Mapping[str, Any]) -> None: ...

    @abstractmethod
    def run(self, *arguments: str, status: int = 0) -> str:
        """Run a command, assert its exit status, and return its output."""

    def up(self, version: str, keys: Mapping[str, Any], *, status: int = 0) -> str:
        self.write({"VERSION": version, "PAGE": PAGES[version]}, {"replicas": 2, "bake": 0, **keys})
        return self.run("up", status=status)

    def get(self, headers: Mapping[str, str] | None = None) -> HttpResponse:
        return request(self.port, "GET", "/api/page", None, {"Host": "shop.test", **(headers or {})})


class ProjectSite(Site):
    """A site with an `lb.toml`, whose service table also has `keys`."""

    def __init__(self, lb: LoadBalancer, directory: Path, python: str, **keys: str) -> None:
        self.port = lb.port
        self._lb = lb
        self._directory = directory
        self._keys = {"command": f"{python} -S -c {shlex.quote(PROGRAM.read_text())}", **keys}

    def write(self, variables: Mapping[str, str], keys: Mapping[str, Any]) -> None:
        address = "0.0.0.0" if "image" in self._keys else "127.0.0.1"
        table = {**self._keys, **keys, "heartbeat-timeout": 20, "start-timeout": 90}
        table |= {f"env.{name}": value for name, value in {**variables, "HOST": address}.items()}
        lines = [f"{key} = {json.dumps(value)}" for key, value in table.items()]
        write_files(self._directory, {"lb.toml": "\n".join(["[service.shop]", *lines])})

    def run(self, *arguments: str, status: int = 0) -> str:
        with chdir(self._directory):
            result = loadbalancer(*arguments, "--url", url_of(self._lb))
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr


class ComposeSite(Site):
    def __init__(self, project: UserProject) -> None:
        self.port = project.port
        self._project = project
        project.write("app.py", PROGRAM.read_text())

    def write(self, variables: Mapping[str, str], keys: Mapping[str, Any]) -> None:
        environment = {**variables, "HOST": "0.0.0.0", "PORT": "8000"}
        web = {"build": ".", "environment": environment, "ports": [f"127.0.0.1:{self.port}:8000"]}
        text = json.dumps({"services": {"web": web}, "x-loadbalancer": keys})
        self._project.write("compose.yaml", text.replace("$", "$$"))

    def run(self, *arguments: str, status: int = 0) -> str:
        return self._project.loadbalancer(*arguments, status=status)


def assert_public(site: Site) -> None:
    for host in PUBLIC["host"]:
        response = site.get({"Host": host})
        assert (response.status, response.body) == (200, b"public"), host


def check_whole_changes(site: Site) -> None:
    """A failed change leaves nothing behind, a good one switches at once, and `rollback` undoes it."""
    site.up("public", PUBLIC)
    seen_without_password = set()

    def visit_without_password() -> int:
        response = site.get()
        if response.status == 200:
            seen_without_password.add(response.body)
        return response.status

    with background_load(lambda: site.get(ANN_CREDENTIALS).status, clients=2) as with_password:
        with background_load(visit_without_password, clients=1) as during_failure:
            assert "basic-auth" in site.up("broken", PRIVATE, status=1)
            site.run("rollback")
        assert_public(site)

        with background_load(visit_without_password, clients=1) as during_success:
            site.up("private", PRIVATE)
            assert site.get(ANN_CREDENTIALS).body == b"private"
            assert site.get().status == 401

            # A default service without replicas gets the dropped host, if the server has one.
            assert site.get({"Host": "old.test", **ANN_CREDENTIALS}).status in (404, 503)
            site.run("rollback", "--restore-access")
        assert_public(site)

    assert {*with_password} == {*during_failure} == {200}
    assert {*during_success} <= {200, 401}
    assert seen_without_password == {b"public"}
