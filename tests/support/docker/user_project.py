"""A user's Compose project, whose services the load balancer takes over."""

import os
import shutil
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from unittest.mock import patch

from analysis.harness.docker_cli import docker, remove_networks
from tests.support.docker.engine import ROOT, list_containers
from tests.support.harness import free_port, request

SECRET = "s3cret$HOME"

BASE_IMAGE = os.environ.get("BASE_IMAGE", "python:3.15-slim")

DOCKERFILE = f"""\
FROM {BASE_IMAGE}
# The base image has no bytecode, so each container would compile these modules again.
RUN python -c 'import http.server, json, pathlib, sqlite3, urllib.request'
COPY app.py release /
ENTRYPOINT ["python", "/app.py"]
"""


class UserProject:
    """A directory with a Compose file, and the commands that its owner would type."""

    def __init__(self, parent: Path) -> None:
        self.name = f"lbtest{uuid.uuid4().hex[:8]}"
        self.port = free_port()
        self.directory = parent / self.name
        self.rows: list[str] = []
        """The rows whose storage was confirmed."""
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("LB_")}
        self._environment["XDG_STATE_HOME"] = str(parent / "state")
        for folder in (self.directory, self.directory / "db"):
            folder.mkdir()
            shutil.copy(ROOT / "tests/replicas/compose_app.py", folder / "app.py")
            (folder / "Dockerfile").write_text(DOCKERFILE)
            (folder / "release").write_text(self.name)
        self.write("release", "one")
        self.write(".env", f"PORT={self.port}\n")
        self.write("secrets.env", f"SECRET='{SECRET}'\n")

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def setting(self, **variables: str) -> AbstractContextManager[object]:
        """Give the commands in the block further environment variables."""
        return patch.dict(self._environment, variables)

    def _run(self, *argv: str, status: int) -> str:
        result = subprocess.run(
            argv, cwd=self.directory, env=self._environment, capture_output=True, text=True, timeout=300
        )
        output = result.stdout + result.stderr
        assert result.returncode == status, output
        assert "s3cret" not in output
        return output

    def loadbalancer(self, *arguments: str, status: int = 0) -> str:
        return self._run(sys.executable, "-m", "loadbalancer", *arguments, status=status)

    def compose(self, *arguments: str) -> str:
        return self._run("docker", "compose", *arguments, status=0)

    def get_release(self) -> str | None:
        """Return the version that serves, from a path that a load balancer usually keeps for itself."""
        try:
            return str(request(self.port, "GET", "/lb/status").json["release"])
        except OSError:
            return None

    def list_replicas(self, web: str, template: str = "{{.ID}}") -> list[str]:
        return list_containers(f"{self.name}-{web}.{web}", template)

    def read_releases(self, web: str) -> list[str]:
        """Return the version in each replica of a web service and of its workers."""
        return [docker("exec", id, "cat", "/release") for id in self.list_replicas(web)]

    def list_services(self) -> list[str]:
        """Return the service of each container that Compose has created."""
        filters = [
            f"--filter=label=com.docker.compose.{label}" for label in (f"project={self.name}", "oneoff")
        ]
        template = '{{if not (.Label "loadbalancer.fleet")}}{{.Label "com.docker.compose.service"}}{{end}}'
        return sorted(docker("ps", "--all", *filters, "--format", template).split())

    def get_start(self, service: str) -> str:
        """Return the ID and the start time of a service's container."""
        return docker("inspect", "--format={{.Id}} {{.State.StartedAt}}", f"{self.name}-{service}-1")

    @contextmanager
    def recording_creations(self) -> Iterator[list[str]]:
        """Yield a list that gets the names of the project's containers that the block has created."""
        created: list[str] = []
        since = time.time()
        yield created
        label = f"com.docker.compose.project={self.name}"
        filters = ("--filter=type=container", "--filter=event=create", f"--filter=label={label}")
        period = (f"--since={since}", f"--until={time.time()}")
        created += docker("events", *period, *filters, "--format={{.Actor.Attributes.name}}").split()

    def add_row(self) -> None:
        row = uuid.uuid4().hex[:8]
        response = request(self.port, "POST", f"/rows/{row}", timeout=300)
        assert response.status == 200, response.body
        self.rows.append(row)

    def check_rows(self) -> None:
        assert self.rows
        assert request(self.port, "GET", "/rows").json == self.rows

    @contextmanager
    def steady_requests(self) -> Iterator[None]:
        """Add rows for the duration of the block. Any failed request fails the test."""
        is_done = threading.Event()

        def send() -> None:
            while not is_done.wait(0.1):
                self.add_row()

        with ThreadPoolExecutor(1) as executor:
            sender = executor.submit(send)
            try:
                yield
            finally:
                is_done.set()
            sender.result()

    def _owns_volume(self, name: str) -> bool:
        return self.name in name

    def prune_volumes(self) -> list[str]:
        """Remove the project's unused volumes, as `docker volume prune --all` would. Return their names."""
        unused = docker("volume", "ls", "--quiet", "--filter=dangling=true").split()
        volumes = [name for name in unused if self._owns_volume(name)]

        # A running load balancer acquires its lost leader lock again, and may remove a listed volume first.
        if volumes:
            docker("volume", "rm", "--force", *volumes)
        return volumes

    def remove(self) -> None:
        """Remove everything that has the project's name, whatever state a failed test has left."""
        listing = docker("ps", "--all", "--format", '{{.ID}} {{.Names}} {{.Label "loadbalancer.fleet"}}')
        if containers := [line.split()[0] for line in listing.splitlines() if self.name in line]:
            docker("rm", "--force", "--volumes", *containers)
        remove_networks(*docker("network", "ls", "--quiet", f"--filter=name={self.name}").split())
        if volumes := docker("volume", "ls", "--quiet", f"--filter=name={self.name}").split():
            docker("volume", "rm", *volumes)
        # Without a filter, the engine computes the size of every image.
        filters = [f"--filter=reference={pattern}" for pattern in (f"*{self.name}*", f"*:*{self.name}*")]
        images = docker("images", *filters, "--format", "{{.Repository}}:{{.Tag}}").split()
        if own_images := [image for image in images if self.name in image]:
            docker("rmi", "--force", "--no-prune", *own_images)
