"""Measures how long a one-line edit takes to deploy, beside `docker compose up -d --build`.

Each time is that of the whole command in a new process, with default settings and without visitors. The
projects take turns, so that a busy moment of the machine does not affect only one of them.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from statistics import median

from analysis import CHECKOUT
from analysis.bench.comparison import ComparisonError
from analysis.harness.docker_cli import docker
from analysis.harness.load_balancer import PYTHON, LoadBalancer, free_port, request

COMMAND_TIMEOUT_SECONDS = 900
"""The first `up` of a Compose project builds the load balancer's image."""

LOADBALANCER = (sys.executable, "-m", "loadbalancer")

THIS_BUILD = "this"

PROCESS_KEYS = f"folder = '.'\ncommand = '{PYTHON} app.py'"

CONTAINER_KEYS = "build = '.'\nreplica-port = 8000"

PROGRAM = """\
import os, signal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PAGE = b"{page}"

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", str(len(PAGE)))
        self.end_headers()
        self.wfile.write(PAGE)

# Without a handler, plain Compose would wait ten seconds for the container to stop.
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
address = os.environ.get("LISTEN", "127.0.0.1"), int(os.environ["PORT"])
ThreadingHTTPServer(address, Handler).serve_forever()
"""

DOCKERFILE = """\
FROM python:3.13-slim
LABEL benchmark={name}
ENV LISTEN=0.0.0.0 PORT=8000
CMD ["python", "/app.py"]
COPY app.py /
"""


class Project:
    """A directory with a tiny web program, and the command that deploys it.

    Args:
        build: The directory with the package `loadbalancer` that the command runs, or None for this checkout.
    """

    def __init__(self, folder: Path, port: int, command: Sequence[str], build: Path | None = None) -> None:
        self.folder = folder
        self._build = build
        self._port = port
        self._command = command
        self._page = ""

    def edit(self) -> None:
        self._page = uuid.uuid4().hex  # No build cache has seen it.
        (self.folder / "app.py").write_text(PROGRAM.format(page=self._page))

    def edit_page(self, path: str) -> None:
        """Edit the home page of a site that consists of static files."""
        self._page = uuid.uuid4().hex
        (self.folder / path).write_text(self._page)

    def deploy(self, log: Callable[[str], None]) -> float:
        """Run the command, check that the last edit is being served, and return the command's seconds."""
        start = time.perf_counter()
        output = _run(self.folder, *self._command, build=self._build)
        seconds = time.perf_counter() - start
        log(output)
        if self._fetch_page() != self._page:
            raise ComparisonError(f"the edit is not being served after this output:\n{output}")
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
def _make_folder(*, has_image: bool) -> Iterator[Path]:
    """Yield a project's directory, whose name is unique. Afterwards, remove the images built from it."""
    with tempfile.TemporaryDirectory() as parent:
        folder = Path(parent) / f"lbbench{uuid.uuid4().hex[:8]}"
        folder.mkdir()
        if has_image:
            (folder / "Dockerfile").write_text(DOCKERFILE.format(name=folder.name))
        try:
            yield folder
        finally:
            if has_image and (ids := docker("images", "--quiet", f"--filter=label=benchmark={folder.name}")):
                docker("rmi", "--force", *dict.fromkeys(ids.split()))


@contextmanager
def serve_project(
    backend: str, keys: str, build: Path | None = None
) -> Iterator[tuple[Project, LoadBalancer]]:
    """Yield a project whose only service has `keys`, and an empty load balancer to which it deploys."""
    with _make_folder(has_image=backend == "docker") as folder, ExitStack() as stack:
        (folder / "lb.toml").write_text(f"[service.web]\n{keys}\n")
        if backend == "docker":
            stack.callback(_run, folder, *LOADBALANCER, "destroy", folder.name, "--backend=docker", "--yes")

        options = ("--backend", backend, "--fleet", folder.name, "--empty")
        server = stack.enter_context(LoadBalancer(*options, replicas=None, env=_select_build(build)))
        command = [*LOADBALANCER, "up", f"--url=http://127.0.0.1:{server.port}"]
        yield Project(folder, server.port, command, build), server


@contextmanager
def _three_replicas(backend: str, keys: str, build: Path | None) -> Iterator[Project]:
    with serve_project(backend, f"replicas = 3\n{keys}", build) as (project, _):
        yield project


@contextmanager
def _compose_project(program: Sequence[str], *arguments: str) -> Iterator[Project]:
    port = free_port()
    with _make_folder(has_image=True) as folder:
        text = f'services:\n  web:\n    build: .\n    ports: ["127.0.0.1:{port}:8000"]\n'
        (folder / "compose.yaml").write_text(text)
        try:
            yield Project(folder, port, [*program, "up", *arguments])
        finally:
            _run(folder, *program, "down")
            if volumes := docker("volume", "ls", "--quiet", f"--filter=name={folder.name}").split():
                docker("volume", "rm", *volumes)


def _has_compose() -> bool:
    argv = ["docker", "compose", "ls"]
    return bool(shutil.which("docker")) and subprocess.run(argv, capture_output=True).returncode == 0


def measure_deployments(
    runs: int, log: Callable[[str], None], builds: Mapping[str, Path], *, with_compose: bool = True
) -> list[str]:
    """Deploy `runs` edits to each kind of project, and return the times as lines of Markdown.

    Args:
        builds: Further builds to measure with processes and with containers. See `BenchmarkOptions`.
        with_compose: Whether to measure Compose projects, whose first deployment takes minutes.
    """
    caption = (
        f"Seconds for the command that deploys a one-line edit without visitors: the median of {runs} runs, "
        "and their range. No process is pinned to a core."
    )
    has_containers = _has_compose()
    kinds = [("three processes", "process", PROCESS_KEYS)]
    if has_containers:
        kinds.append(("three containers", "docker", CONTAINER_KEYS))
    else:
        caption += " Docker Compose or its engine is unavailable, so containers were not measured."

    setups: dict[str, AbstractContextManager[Project]] = {}
    for kind, backend, keys in kinds:
        for name, build in list_builds(builds).items():
            label = f"`up`, {kind}" if build is None else f"`up`, {kind}, {name}"
            setups[label] = _three_replicas(backend, keys, build)
    if has_containers:
        setups["`up`, three containers with `batch = 3`"] = _three_replicas(
            "docker", f"{CONTAINER_KEYS}\nbatch = 3", None
        )
    if has_containers and with_compose:
        setups["`up`, a Compose project"] = _compose_project(LOADBALANCER, "web")
        setups["`docker compose up -d --build`"] = _compose_project(("docker", "compose"), "-d", "--build")

    edited: dict[str, list[float]] = {name: [] for name in setups}
    unchanged: dict[str, list[float]] = {name: [] for name in setups}
    with ExitStack() as stack:
        projects = {name: stack.enter_context(setup) for name, setup in setups.items()}
        for project in projects.values():  # The first deployment fills the caches, and does not count.
            project.edit()
            project.deploy(log)
        for _ in range(runs):
            for name, project in projects.items():
                project.edit()
                edited[name].append(project.deploy(log))
                unchanged[name].append(project.deploy(log))
    rows = [f"| {name} | {_summarize(edited[name])} | {_summarize(unchanged[name])} |" for name in setups]
    return [caption, "", "| | one-line edit | no change |", "|---|--:|--:|", *rows, ""]


def _summarize(times: Sequence[float]) -> str:
    return f"{median(times):.2f} ({min(times):.2f} to {max(times):.2f})"
