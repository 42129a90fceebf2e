"""Measures how long a one-line edit of an ordinary application takes to deploy, beside
`docker compose up -d --build`.

Each time is that of the whole command in a new process, with default settings and without visitors. The
projects take turns, so that a busy moment of the machine does not affect only one of them.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from http.client import HTTPException
from pathlib import Path
from statistics import median
from typing import Any

from analysis import CHECKOUT
from analysis.bench.comparison import ComparisonError
from analysis.bench.sample_projects import DJANGO, DJANGO_IMAGE, EXPRESS, SVELTEKIT, Application
from analysis.harness.docker_cli import docker
from analysis.harness.load_balancer import PYTHON, LoadBalancer, free_port, request
from loadbalancer.api.log_codes import LogCode

COMMAND_TIMEOUT_SECONDS = 900
"""The first `up` of a Compose project builds the load balancer's image."""

LOADBALANCER = (sys.executable, "-m", "loadbalancer")

THIS_BUILD = "this"

PROCESS_KEYS = f"folder = '.'\ncommand = '{PYTHON} app.py'"

CONTAINER_KEYS = "build = '.'\nreplica-port = 8000\nreplicas = 3"

USUAL_ENVIRONMENT = 'env = ["PYTHONPATH=", "PYTHONSAFEPATH=", "PYTHONPYCACHEPREFIX="]'
"""Processes inherit the variables of `_select_build`, which a user's server does not have."""

PROGRAM = Path(__file__).with_name("page_server.py").read_text(encoding="utf-8")

TINY = Application("app.py", PROGRAM, lambda folder: None)


class Project:
    """A directory with a web application, and the command that deploys it.

    Args:
        build: The directory with the package `loadbalancer` that the command runs, or None for this checkout.
    """

    def __init__(
        self,
        folder: Path,
        port: int,
        command: Sequence[str],
        application: Application,
        build: Path | None = None,
    ) -> None:
        self.folder = folder
        self.output = ""
        """What the command has printed last."""
        self._application = application
        self._build = build
        self._port = port
        self._command = command
        self._page = ""

    def edit(self) -> None:
        self._page = uuid.uuid4().hex  # No build cache has seen it.
        source = self._application.source.replace("{page}", self._page)
        (self.folder / self._application.file).write_text(source)

    def add_package(self) -> bool:
        """Add a package to the dependencies, and return whether the application has any."""
        if self._application.add_package is None:
            return False

        self._application.add_package(self.folder)
        return True

    def edit_page(self, path: str) -> None:
        """Edit the home page of a site that consists of static files."""
        self._page = uuid.uuid4().hex
        (self.folder / path).write_text(self._page)

    def deploy(self, log: Callable[[str], None]) -> float:
        """Run the command, check that the last edit is being served, and return the command's seconds."""
        start = time.perf_counter()
        self.output = _run(self.folder, *self._command, build=self._build)
        seconds = time.perf_counter() - start
        log(self.output)
        if self._fetch_page() != self._page:
            raise ComparisonError(f"the edit is not being served after this output:\n{self.output}")
        return seconds

    def _fetch_page(self) -> str | None:
        for _ in range(200):  # Plain Compose returns before the program listens.
            with suppress(OSError, HTTPException):
                return request(self._port, "GET", "/").body.decode()
            time.sleep(0.05)
        return None


def list_builds(others: Mapping[str, Path]) -> dict[str, Path | None]:
    """Return the builds to measure, by name. None stands for this checkout."""
    return {THIS_BUILD: None, **others}


def _select_build(build: Path | None) -> dict[str, str]:
    """Return the environment variables with which Python imports `loadbalancer` from a build."""
    return {
        "PYTHONPATH": str((build or CHECKOUT).resolve()),
        # A checkout in the working directory would come first.
        "PYTHONSAFEPATH": "1",
        # An installed package has bytecode. A checkout without any would be compiled by every command.
        "PYTHONPYCACHEPREFIX": str(CHECKOUT / "build" / "bytecode"),
        "PYTHONDONTWRITEBYTECODE": "",
    }


def _prepare_package_managers(caches: Path) -> dict[str, str]:
    """Return the variables that give a server uv and empty caches, as a new one from `setup` has them."""
    return {
        "PATH": f"{os.environ['PATH']}:{Path(sys.executable).parent}",
        "PIP_CACHE_DIR": str(caches / "pip"),
        "UV_CACHE_DIR": str(caches / "uv"),
        "npm_config_cache": str(caches / "npm"),
    }


def _add_usual_environment(text: str) -> str:
    """Add `USUAL_ENVIRONMENT` to the output of `init`, which may have an `env` table already."""
    (service,) = tomllib.loads(text)["service"].values()
    variables = [f"{name}={value}" for name, value in service.get("env", {}).items()]
    variables += tomllib.loads(USUAL_ENVIRONMENT)["env"]

    text = re.sub(r"(?m)^env = .*\n", "", text)
    return f"{text}env = {json.dumps(variables)}\n"


def _run(folder: Path, *argv: str, build: Path | None = None) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "LB_URL"}
    result = subprocess.run(
        argv,
        cwd=folder,
        env=environment | _select_build(build) | {"XDG_STATE_HOME": str(folder.parent / "state")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=COMMAND_TIMEOUT_SECONDS,
    )
    if result.returncode:
        raise ComparisonError(f"{' '.join(argv)} has failed:\n{result.stdout}")
    return result.stdout


@contextmanager
def _make_folder(application: Application) -> Iterator[Path]:
    """Yield a project's directory, whose name is unique. Afterwards, remove the images built from it."""
    with tempfile.TemporaryDirectory() as parent:
        folder = Path(parent) / f"lbbench{uuid.uuid4().hex[:8]}"
        folder.mkdir()
        application.create(folder)
        has_image = (folder / "Dockerfile").exists()
        try:
            yield folder
        finally:
            if has_image and (ids := docker("images", "--quiet", f"--filter=label=benchmark={folder.name}")):
                docker("rmi", "--force", *dict.fromkeys(ids.split()))


@contextmanager
def serve_project(
    backend: str, keys: str | None, build: Path | None = None, application: Application = TINY
) -> Iterator[tuple[Project, LoadBalancer]]:
    """Yield a project with one service, and an empty load balancer to which it deploys.

    Args:
        keys: The service's keys, or None for those that the build's `init` writes, with three replicas.
    """
    with _make_folder(application) as folder, ExitStack() as stack:
        file = folder / "lb.toml"
        if keys is None:
            _run(folder, *LOADBALANCER, "init", build=build)
            text = re.sub(r"(?m)^replicas = .*", "replicas = 3", file.read_text())
            file.write_text(_add_usual_environment(text))
        else:
            file.write_text(f"[service.web]\n{keys}\n")

        if backend == "docker":
            stack.callback(_run, folder, *LOADBALANCER, "destroy", folder.name, "--backend=docker", "--yes")

        options = ("--backend", backend, "--fleet", folder.name, "--empty")
        environment = _select_build(build) | _prepare_package_managers(folder.parent / "caches")
        server = stack.enter_context(LoadBalancer(*options, replicas=None, env=environment))
        command = [*LOADBALANCER, "up", f"--url=http://127.0.0.1:{server.port}"]
        yield Project(folder, server.port, command, application, build), server


@contextmanager
def _compose_project(program: Sequence[str], *arguments: str) -> Iterator[tuple[Project, None]]:
    port = free_port()
    with _make_folder(DJANGO_IMAGE) as folder:
        text = f'services:\n  web:\n    build: .\n    ports: ["127.0.0.1:{port}:8000"]\n'
        (folder / "compose.yaml").write_text(text)
        try:
            yield Project(folder, port, [*program, "up", *arguments], DJANGO_IMAGE), None
        finally:
            _run(folder, *program, "down")
            if volumes := docker("volume", "ls", "--quiet", f"--filter=name={folder.name}").split():
                docker("volume", "rm", *volumes)


def _has_compose() -> bool:
    argv = ["docker", "compose", "ls"]
    return bool(shutil.which("docker")) and subprocess.run(argv, capture_output=True).returncode == 0


@dataclass
class _Row:
    """The measurements of one project. Only a project of processes has the last four."""

    project: Project
    server: LoadBalancer | None
    edited: list[float] = field(default_factory=list)
    unchanged: list[float] = field(default_factory=list)
    lines: list[int] = field(default_factory=list)
    build_seconds: list[float] = field(default_factory=list)
    megabytes: list[float] = field(default_factory=list)
    first: float = 0
    with_new_package: float = 0

    def measure_first(self, log: Callable[[str], None]) -> None:
        self.project.edit()
        self.first = self.project.deploy(log)

    def measure_new_package(self, log: Callable[[str], None]) -> None:
        if self.project.add_package():
            self.project.edit()
            self.with_new_package = self.project.deploy(log)

    def measure(self, log: Callable[[str], None]) -> None:
        size = self._read_size()
        self.project.edit()
        self.edited.append(self.project.deploy(log))
        self.lines.append(len(self.project.output.splitlines()))
        if size:
            self.megabytes.append((self._read_size() - size) / 1e6)
            self.build_seconds.append(self._read_build_seconds())
        self.unchanged.append(self.project.deploy(log))

    def format(self) -> str:
        cells = [_summarize(self.edited)]
        cells.append(f"{median(self.build_seconds):.1f}" if self.build_seconds else "")
        cells.append(f"{median(self.lines):.0f}")
        cells.append(f"{median(self.megabytes):.0f}" if self.megabytes else "")
        cells.append(_summarize(self.unchanged))

        # The first build of an image depends on what the engine has cached.
        cells += [f"{self.first:.1f}", f"{self.with_new_package:.1f}"] if self.with_new_package else ["", ""]
        return " | ".join(cells)

    def _list_records(self, code: LogCode) -> list[dict[str, Any]]:
        records = self.server.records if self.server else []
        return [record for record in records if record.get("code") == code]

    def _read_size(self) -> int:
        """Return the bytes that all version folders take on the disk together, or 0 if there are none."""
        created = self._list_records(LogCode.FOLDER_CREATED)
        if not created:
            return 0
        output = _run(self.project.folder, "du", "-s", "-B1", str(Path(created[-1]["folder"]).parent))
        return int(output.split()[0])

    def _read_build_seconds(self) -> float:
        """Return the time of the latest build, with what the server does to prepare it."""
        start = self._list_records(LogCode.PRE_DEPLOY_STARTED)[-1]
        end = [record for record in self._list_records(LogCode.JOB_FINISHED) if record["kind"] == "build"][-1]
        elapsed = datetime.fromisoformat(end["timestamp"]) - datetime.fromisoformat(start["timestamp"])
        return elapsed.total_seconds()


def measure_deployments(
    runs: int, log: Callable[[str], None], builds: Mapping[str, Path], *, with_compose: bool = True
) -> list[str]:
    """Deploy `runs` edits to each kind of project, and return the results as lines of Markdown.

    Args:
        builds: Further builds to measure with processes and with containers. See `BenchmarkOptions`.
        with_compose: Whether to measure Compose projects, whose first deployment takes minutes.
    """
    caption = (
        "Seconds for the command that deploys a one-line edit to three replicas without visitors: the "
        f"median of {runs} runs, and their range. A Compose project has one replica. No process is pinned to "
        "a core. The first `up`, with empty caches, and the edit that adds a package have one run each."
    )
    kinds: list[tuple[str, str, str | None, Application]] = [("Django, processes", "process", None, DJANGO)]
    if shutil.which("npm"):
        kinds.append(("Express, processes", "process", None, EXPRESS))
        kinds.append(("SvelteKit, processes", "process", None, SVELTEKIT))
    else:
        caption += " npm is not installed, so Express and SvelteKit were not measured."

    has_containers = _has_compose()
    if has_containers:
        kinds.append(("Django, a Dockerfile", "docker", CONTAINER_KEYS, DJANGO_IMAGE))
    else:
        caption += " Docker Compose or its engine is unavailable, so containers were not measured."

    setups: dict[str, AbstractContextManager[tuple[Project, LoadBalancer | None]]] = {}
    for kind, backend, keys, application in kinds:
        for name, build in list_builds(builds).items():
            label = kind if build is None else f"{kind}, {name}"
            setups[label] = serve_project(backend, keys, build, application)
    if has_containers and with_compose:
        setups["Django, a Compose project"] = _compose_project(LOADBALANCER, "web")
        setups["Django, `docker compose up -d --build`"] = _compose_project(
            ("docker", "compose"), "-d", "--build"
        )

    with ExitStack() as stack:
        rows = {name: _Row(*stack.enter_context(setup)) for name, setup in setups.items()}
        for row in rows.values():
            row.measure_first(log)
        for _ in range(runs):
            for row in rows.values():
                row.measure(log)
        for row in rows.values():
            row.measure_new_package(log)

    heading = [
        "| | one-line edit | its build | its lines | its MB | no change | first `up` | new package |",
        "|---|--:|--:|--:|--:|--:|--:|--:|",
    ]
    return [caption, "", *heading, *(f"| {name} | {row.format()} |" for name, row in rows.items()), ""]


def _summarize(times: Sequence[float]) -> str:
    return f"{median(times):.2f} ({min(times):.2f} to {max(times):.2f})"
