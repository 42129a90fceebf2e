"""Each command that changes a server, against each way of not serving, with process replicas.

`tests/docker/test_verdict.py` has the rows for containers and for Compose.
"""

import json
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, chdir
from pathlib import Path

import pytest

from tests.support.certificates import https_status
from tests.support.folders import write_files
from tests.support.harness import (
    PYTHON,
    CommandResult,
    LoadBalancer,
    free_port,
    loadbalancer,
    quote_path,
    request,
)
from tests.support.verdicts import COMMANDS, FAULTS, assert_agrees

HOST = "shop.example.com"

APP = """
import os, pathlib, sys
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        is_broken = self.path == "/" and pathlib.Path(__file__).with_name("5xx").exists()
        self.send_response(500 if is_broken else 200)
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

# Each run of five cases has every command and every fault, so CI can take the first.
CASES = [
    (command, FAULTS[(index + shift) % len(FAULTS)])
    for shift in range(len(FAULTS))
    for index, command in enumerate(COMMANDS)
]


class Shop:
    """A server and two programs, `other` and `target`. The command under test is to make `target` serve."""

    def __init__(self, folder: Path, stack: ExitStack, fault: str) -> None:
        self._folder = folder
        self._stack = stack
        self._fault = fault

        app = write_files(folder, {"app.py": APP}) / "app.py"
        for name in ("other", "target"):
            (folder / name).write_text(f"#!/bin/sh\nexec {PYTHON} -S {quote_path(app)} {name}\n")
            (folder / name).chmod(0o755)
        self.start_new_server()

    def start_new_server(self) -> None:
        self._stack.close()
        self._admin = f"127.0.0.1:{free_port()}"
        options = ["--backend", "process", "--empty", "--admin-listen", self._admin]

        # Nothing listens at the CA's address, so every order fails.
        if self._fault == "no certificate":
            options += ["--acme-email", "me@example.com", "--acme-folder", str(self._folder / "certificates")]
            options += ["--acme-directory", f"https://127.0.0.1:{free_port()}/"]
            options += ["--http-port", str(free_port())]
        self._port = self._stack.enter_context(LoadBalancer(*options, replicas=None)).port

    def run(self, *arguments: str) -> CommandResult:
        with chdir(self._folder):
            return loadbalancer(*arguments, "--url", f"http://{self._admin}")

    def get_command(self, program: str) -> str:
        return quote_path(self._folder / program)

    def configure(self, command: str, program: str) -> CommandResult:
        """Deploy a program with `up` or `apply`."""
        keys = f'command = {json.dumps(self.get_command(program))}\nhost = "{HOST}"\n'
        file = self._folder / "shop.toml"
        file.write_text(f"[service.shop]\n{keys}replicas = 1\nbake = 0\nskew-window = 0\nqueue-timeout = 1\n")
        return self.run("up", "--config", str(file)) if command == "up" else self.run("apply", str(file))

    def break_target(self) -> None:
        if self._fault == "5xx":  # As in an outage of the database, no version is better than another.
            (self._folder / "5xx").touch()
        elif self._fault == "crash":
            (self._folder / "target").write_text("#!/bin/sh\nexit 1\n")
        elif self._fault == "missing program":
            (self._folder / "target").unlink()

    def visit(self) -> str:
        """Return the program that gives a client a good response, or ""."""
        if self._fault == "no certificate":
            with pytest.raises(OSError):  # noqa: PT011
                https_status(self._port, HOST, ssl.create_default_context())
            return ""

        response = request(self._port, "GET", "/", None, {"Host": HOST})
        return response.body.decode() if response.status == 200 else ""


@pytest.fixture
def shop(tmp_path: Path, fault: str) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(tmp_path, stack, fault)


def run_case(shop: Shop, command: str) -> CommandResult:
    if command in ("up", "apply"):
        shop.configure(command, "other")
        shop.break_target()
        return shop.configure(command, "target")

    if command == "deploy":
        shop.configure("up", "other")
        shop.break_target()
        return shop.run("deploy", "--service", "shop", "--bake", "0", "--command", shop.get_command("target"))

    shop.configure("up", "target")
    if command == "rollback":
        shop.configure("up", "other")
        shop.break_target()
        return shop.run("rollback", "--service", "shop")

    assert command == "restore"
    assert shop.run("backup", "shop.backup").returncode == 0
    shop.start_new_server()
    shop.break_target()
    return shop.run("restore", "shop.backup", "--yes")  # The service runs in the working directory.


@pytest.mark.wording
@pytest.mark.sampled(len(COMMANDS))
@pytest.mark.parametrize(("command", "fault"), CASES)
def test_result_is_what_a_client_gets(shop: Shop, command: str, fault: str) -> None:
    result = run_case(shop, command)
    served = shop.visit()

    assert (served == "target") is (fault == "none")
    output = result.stdout + result.stderr if result.returncode else result.stderr + result.stdout
    assert_agrees(result.returncode, output, gets_target=served == "target", gets_any=bool(served))


@pytest.mark.parametrize("fault", ["none"])
@pytest.mark.parametrize("command", ["up", pytest.param("apply", marks=pytest.mark.long)])
def test_retry_status_and_rollback_agree_after_an_outage(shop: Shop, tmp_path: Path, command: str) -> None:
    shop.configure(command, "other")
    (tmp_path / "5xx").touch()
    assert shop.configure(command, "target").returncode == 1
    assert shop.configure(command, "target").returncode == 1

    status = shop.run("status", "--json")
    assert (status.returncode, json.loads(status.stdout)["status"]["level"]) == (0, "bad")

    # The retry had nothing to change, so the rollback undoes the change before it.
    (tmp_path / "5xx").unlink()
    assert shop.run("rollback", "--service", "shop").returncode == 0
    assert shop.visit() == "other"
