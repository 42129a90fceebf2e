"""A site that `up` deploys from an `lb.toml` or a Compose file, so that one scenario tests every backend."""

import json
import shlex
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import chdir
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.deployments import url_of
from tests.support.docker.user_project import UserProject
from tests.support.folders import write_files
from tests.support.harness import REPLICA_PROGRAMS, HttpResponse, LoadBalancer, loadbalancer, request
from tests.support.shop_project import describe


@dataclass(frozen=True)
class SiteVersion:
    """What the files of a site describe.

    Attributes:
        program: The name of a server in `tests/replicas`. Its argument is `web` or `worker`.
        variables: The program's environment variables.
        keys: The options of the service, as in `lb.toml`.
        has_worker: Whether the program also runs as a worker.
    """

    program: str
    variables: Mapping[str, str]
    keys: Mapping[str, Any] = field(default_factory=dict)
    has_worker: bool = False

    def read_program(self) -> str:
        return (REPLICA_PROGRAMS / f"{self.program}.py").read_text()


class Site(ABC):
    """The files and the commands of a site at the host `shop.test`."""

    port: int

    @abstractmethod
    def write(self, version: SiteVersion) -> None: ...

    @abstractmethod
    def run(self, *arguments: str, status: int = 0) -> str:
        """Run a command, assert its exit status, and return its output."""

    def up(self, version: SiteVersion, *, status: int = 0) -> str:
        self.write(version)
        return self.run("up", status=status)

    def get(self, path: str, headers: Mapping[str, str] | None = None) -> HttpResponse:
        return request(self.port, "GET", path, None, {"Host": "shop.test", **(headers or {})})

    def is_rolling_back(self) -> bool:
        """Return whether the admin API reports a rollback, or False if the test cannot reach that API."""
        return False


class ProjectSite(Site):
    """A site with an `lb.toml`, whose service table has `keys` in every version."""

    def __init__(self, lb: LoadBalancer, directory: Path, python: str, **keys: str) -> None:
        self.port = lb.port
        self._lb = lb
        self._directory = directory
        self._python = python
        self._keys = {name.replace("_", "-"): value for name, value in keys.items()}

    def write(self, version: SiteVersion) -> None:
        command = f"{self._python} -S -c {shlex.quote(version.read_program())}"
        table: dict[str, Any] = {"command": f"{command} web", "host": "shop.test", "replicas": 1}
        table |= {"heartbeat-timeout": 20, "start-timeout": 90, **self._keys, **version.keys}
        if version.has_worker:
            table["process.worker.command"] = f"{command} worker"

        address = "0.0.0.0" if "image" in self._keys else "127.0.0.1"
        table |= {f"env.{name}": value for name, value in {**version.variables, "HOST": address}.items()}

        lines = ["[service.shop]", *(f"{key} = {json.dumps(value)}" for key, value in table.items())]
        write_files(self._directory, {"lb.toml": "\n".join(lines), "README": "A folder needs a file."})

    def run(self, *arguments: str, status: int = 0) -> str:
        with chdir(self._directory):
            result = loadbalancer(*arguments, "--url", url_of(self._lb))
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def is_rolling_back(self) -> bool:
        return bool(describe(self._lb, "deploy").get("cause") == "error_rate")


class ComposeSite(Site):
    """A site with a Compose file.

    Args:
        has_worker: Whether the file has a worker. The first `up` chooses the services that it takes over, so
            this holds for every version.
    """

    def __init__(self, project: UserProject, *, has_worker: bool = False) -> None:
        self.port = project.port
        self._project = project
        self._has_worker = has_worker

    def write(self, version: SiteVersion) -> None:
        assert self._has_worker or not version.has_worker

        environment = {**version.variables, "HOST": "0.0.0.0", "PORT": "8000"}
        web = {"build": ".", "command": "web", "ports": [f"127.0.0.1:{self.port}:8000"]}
        services: dict[str, dict[str, Any]] = {"web": {**web, "environment": environment}}
        if self._has_worker:
            image = f"{self._project.name}-app"
            services["web"]["image"] = image
            services["worker"] = {"image": image, "command": "worker", "environment": environment}

        text = json.dumps({"services": services, "x-loadbalancer": version.keys})
        self._project.write("compose.yaml", text.replace("$", "$$"))
        self._project.write("app.py", version.read_program())

    def run(self, *arguments: str, status: int = 0) -> str:
        if arguments == ("up",) and self._has_worker:
            arguments += ("web", "--worker", "worker")
        return self._project.loadbalancer(*arguments, status=status)
