"""How commands find and reach the load balancer of a Compose project, with a script in place of `docker`."""

import asyncio
import json
import os
import shutil
import socket
import socketserver
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import click
import pytest

from loadbalancer import __version__
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.release import RELEASE_HEADER
from loadbalancer.cli import address
from loadbalancer.cli.client import containers as connection
from loadbalancer.cli.client import relay_connector
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.client.connection import AdminConnection
from loadbalancer.cli.commands.connection_options import add_load_balancer_options, add_service_options
from loadbalancer.cli.errors import AdminUnavailableError, CommandError, NotRunningError
from tests.support.assertions import assert_mentions, expect_error

DEFAULT_URL = "http://127.0.0.1:5000"
URL = "docker://shop-web-1"
WEB = "shop-web-1|running|shop|web|web"
API = "shop-my_api-1|running|shop|my_api|my-api"
STAGING = "staging-web-1|running|staging|web|web"

DOCKER = """#!/bin/sh
# Answers each subcommand with the file of that name, and runs the program of `exec` on this machine.
folder=$(dirname "$0")
echo "$1" >> "$folder/calls"
[ -e "$folder/$1" ] || { echo "no answer to $1" >&2; exit 1; }
[ "$1" = exec ] || exec cat "$folder/$1"
shift 7
exec "$TEST_PYTHON" "$@"
"""


class FakeDocker:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def answer(self, subcommand: str, *lines: str) -> None:
        (self.folder / subcommand).write_text("\n".join(lines))

    @property
    def calls(self) -> list[str]:
        return (self.folder / "calls").read_text().split()


@pytest.fixture(autouse=True)
def docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDocker]:
    folder = tmp_path / "bin"
    folder.mkdir()
    (folder / "calls").touch()
    (folder / "docker").write_text(DOCKER)
    (folder / "docker").chmod(0o755)
    for name in [name for name in os.environ if name.startswith(("LB_", "COMPOSE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
    monkeypatch.setenv("TEST_PYTHON", sys.executable)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    short_folder = tempfile.mkdtemp()  # The path of a socket is limited to about 100 bytes.
    monkeypatch.setattr(address, "CONTAINER_SOCKET", f"{short_folder}/admin.sock")
    yield FakeDocker(folder)
    shutil.rmtree(short_folder)


def resolve(*arguments: str, has_service_option: bool = True) -> object:
    """Return the URL that a command with these arguments connects to."""
    decorate = add_service_options if has_service_option else add_load_balancer_options
    command = click.command("test")(decorate(lambda client: client.url))
    return command.main(arguments, standalone_mode=False)


# Lookup


@pytest.mark.parametrize("files", [(), ("compose.yaml", "lb.toml")])
def test_other_directories_do_not_run_docker(docker: FakeDocker, files: tuple[str, ...]) -> None:
    for name in files:
        Path(name).touch()
    assert (resolve(), docker.calls) == (DEFAULT_URL, [])


@pytest.mark.parametrize("variable", ["LB_URL", "LB_ADMIN_LISTEN"])
def test_named_address_wins(docker: FakeDocker, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    connection.remember_project("shop")
    assert resolve("--url", DEFAULT_URL) == DEFAULT_URL
    monkeypatch.setenv(variable, "unix:/run/lb.sock")
    assert (resolve(), docker.calls) == ("unix:/run/lb.sock", [])


def test_fresh_checkout_asks_compose_for_name(docker: FakeDocker) -> None:
    Path("docker-compose.yml").touch()
    docker.answer("ps", WEB, STAGING)
    docker.answer("compose", '{"name": "shop"}')
    assert resolve() == URL
    docker.answer("compose", '{"name": "another"}')
    with expect_error(CommandError, ErrorCode.NOT_RUNNING, "another"):
        resolve()


def test_compose_file_that_runs_the_load_balancer_keeps_default(docker: FakeDocker) -> None:
    Path("docker-compose.yml").write_bytes((Path(__file__).parents[3] / "docker-compose.yml").read_bytes())
    assert resolve() == DEFAULT_URL  # Docker fails.
    docker.answer("ps")
    assert (resolve(), docker.calls) == (DEFAULT_URL, ["ps", "ps"])


def test_remembered_project_never_falls_back_to_another_load_balancer(docker: FakeDocker) -> None:
    connection.remember_project("shop")
    with expect_error(CommandError, ErrorCode.DOCKER_ERROR, "no answer to ps"):
        resolve()
    docker.answer("ps", STAGING)
    with expect_error(CommandError, ErrorCode.NOT_RUNNING, "shop", "DOCKER_HOST"):
        resolve()
    docker.answer("ps", STAGING, WEB)
    assert resolve() == URL
    connection.forget_project("shop")
    assert resolve() == DEFAULT_URL


def test_several_projects_need_a_name(docker: FakeDocker, monkeypatch: pytest.MonkeyPatch) -> None:
    docker.answer("ps", STAGING, WEB)
    connection.remember_project("shop")
    connection.remember_project("staging")
    with pytest.raises(click.UsageError) as raised:
        resolve()
    assert_mentions(raised.value.message, "shop", "staging", "COMPOSE_PROJECT_NAME")
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "shop")
    assert resolve() == URL


def test_service_selects_among_web_services(docker: FakeDocker) -> None:
    docker.answer("ps", WEB, API)
    connection.remember_project("shop")
    for name in ("my_api", "my-api"):
        assert resolve("--service", name) == "docker://shop-my_api-1/lb/services/my-api"
    for arguments in ((), ("--service", "db")):
        with pytest.raises(click.UsageError) as raised:
            resolve(*arguments)
        assert_mentions(raised.value.message, "--service web", "--service my_api")
    with pytest.raises(click.UsageError) as raised:
        resolve(has_service_option=False)
    assert_mentions(raised.value.message, f"--url {URL}")


@pytest.mark.parametrize(
    ("info", "endpoint", "path"),
    [
        pytest.param(
            f"{socket.gethostname()} [name=rootless]",
            "unix:///run/user/7/d.sock",
            "/run/user/7/d.sock",
            marks=pytest.mark.linux("an engine outside a virtual machine"),
        ),
        ("docker-desktop []", "unix:///home/me/.docker/desktop/docker.sock", "/var/run/docker.sock"),
        ("server [name=seccomp]", "ssh://me@server", "/var/run/docker.sock"),
        ("server [name=rootless]", "ssh://me@server/run/user/7/d.sock", "/run/user/7/d.sock"),
    ],
    ids=["local", "virtual machine", "ssh", "ssh with path"],
)
def test_engine_socket(docker: FakeDocker, info: str, endpoint: str, path: str) -> None:
    docker.answer("info", info)
    docker.answer("context", endpoint)
    assert connection.find_engine_socket() == path


def test_unknown_socket_of_rootless_engine_is_not_guessed(docker: FakeDocker) -> None:
    docker.answer("info", "server [name=rootless]")
    docker.answer("context", "ssh://me@server")
    with expect_error(CommandError, ErrorCode.DOCKER_ERROR, "rootless"):
        connection.find_engine_socket()


# Transport


class Handler(BaseHTTPRequestHandler):
    """Responds with the path to GET, and with the request's body to POST. `/cut` ends too early."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self._respond(json.dumps({"message": self.path, "status": "successful"}).encode())

    def do_POST(self) -> None:
        self._respond(self.rfile.read(int(self.headers["Content-Length"])))

    def _respond(self, body: bytes) -> None:
        self.close_connection = self.path == "/cut"
        self.send_response(200)
        self.send_header(RELEASE_HEADER, __version__)
        self.send_header("Content-Length", str(len(body) + self.close_connection))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def serve(docker: FakeDocker) -> Iterator[None]:
    docker.answer("exec")
    with socketserver.ThreadingUnixStreamServer(address.CONTAINER_SOCKET, Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield
        finally:
            server.shutdown()


def get(url: str, path: str) -> object:
    with AdminClient(url) as client:
        return client.call("GET", path)


def test_services_share_one_process(docker: FakeDocker) -> None:
    with serve(docker), AdminClient(URL) as client:
        assert client.for_service("a b").call("GET", "/lb/rep") == "/lb/services/a%20b/rep"
        assert client.call("GET", "/lb/rep") == "/lb/rep"
    assert docker.calls == ["exec"]


@pytest.mark.slow
def test_sequential_calls_share_processes(docker: FakeDocker) -> None:
    url = address.build_service_url(URL, "web")
    with serve(docker):
        for number in range(30):
            assert get(url, f"/lb/{number}") == f"/lb/services/web/{number}"
    # A call may start before the previous one's relay has noticed its end, and then needs another process.
    assert len(docker.calls) < 15


def test_concurrent_large_bodies_arrive_intact(docker: FakeDocker) -> None:
    async def echo(admin: AdminConnection, body: bytes) -> bool:
        async with admin.request("POST", "/", data=body) as response:
            return await response.read() == body

    async def echo_all() -> list[bool]:
        async with AdminConnection(URL, None) as admin:
            return await asyncio.gather(*(echo(admin, os.urandom(1_000_000)) for _ in range(3)))

    with serve(docker):
        assert asyncio.run(echo_all()) == [True] * 3


def test_truncated_response_is_an_error(docker: FakeDocker) -> None:
    with serve(docker):
        with expect_error(AdminUnavailableError, ErrorCode.ADMIN_API_UNAVAILABLE):
            get(URL, "/cut")
        assert get(URL, "/next") == "/next"


@pytest.mark.slow
def test_ended_process_is_replaced(docker: FakeDocker) -> None:
    docker.answer("exec")
    with expect_error(NotRunningError, ErrorCode.NOT_RUNNING, "shop-web-1"):
        get(URL, "/")
    process = relay_connector._idle[-1]._process
    process.kill()
    process.wait()
    with serve(docker):
        assert get(URL, "/again") == "/again"
    assert docker.calls == ["exec", "exec"]


def test_failure_of_docker_exec_is_reported() -> None:
    with expect_error(AdminUnavailableError, ErrorCode.ADMIN_API_UNAVAILABLE, "no answer to exec"):
        get(URL, "/")


def test_failed_start_shows_log(docker: FakeDocker) -> None:
    docker.answer("logs", "LB_PORT: not a number")
    with expect_error(CommandError, ErrorCode.NOT_RUNNING, "shop-web-1", "LB_PORT: not a number"):
        connection.wait_until_ready(URL)
