"""A server gets the `request-header` values that were configured with it, and no others."""

import json
import os
import shlex
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from loadbalancer.log_codes import LogCode
from tests.harness import (
    HEARTBEAT_TIMEOUT,
    CommandResult,
    LoadBalancer,
    eventually,
    free_port,
    loadbalancer,
    replica_command,
)
from tests.releases import WITH_PROCESS_TYPES, extract_release


class Site:
    """A configuration file, and the servers `a` and `b`, which record what they get. So do own replicas."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.file = folder / "lb.toml"
        self.record = folder / "received"
        self.ports = {name: free_port() for name in ("a", "b", "down")}
        self.protocol = "http1"

    def build_command(self, name: str) -> str:
        return f"{replica_command('credentials')} {name} {shlex.quote(str(self.record))}"

    def configure(self, server: str, key: str | None) -> None:
        """Configure the external server of this name, or own replicas for `own`."""
        options: dict[str, object] = {"upstream": f"http://127.0.0.1:{self.ports.get(server)}"}
        if server == "own":
            options = {"command": self.build_command("own"), "replicas": 1}
        if server == "down":
            options["start-timeout"] = 1
        if key is not None:
            options["request-header"] = f"Authorization: {key}"
        options |= {"upstream-protocol": self.protocol, "skew-window": 1}
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in options.items()]
        self.file.write_text("".join(lines) + f"heartbeat-timeout = {HEARTBEAT_TIMEOUT}\n")

    def make_load_balancer(self, *options: str, release: str = "") -> LoadBalancer:
        env = {"XDG_STATE_HOME": str(self.folder / "state")}
        lb = LoadBalancer("--config", str(self.file), "--fleet", "keys", *options, replicas=None, env=env)
        if release:
            lb.wrap("env", "--chdir", str(extract_release(release, self.folder / "release")))
        else:
            lb.change("loadbalancer.fleet.deploy.deployer", DEFAULT_BAKE_SECONDS=0.2)
        return lb

    def apply(self, lb: LoadBalancer, server: str, key: str | None) -> int:
        self.configure(server, key)
        return run(lb, "apply", str(self.file)).returncode

    @property
    def received(self) -> set[str]:
        return {*self.record.read_text().splitlines()}


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def run_site(folder: Path) -> Iterator[Site]:
    site = Site(folder)
    with ExitStack() as stack:
        for name in ("a", "b"):
            env = {**os.environ, "PORT": str(site.ports[name])}
            server = stack.enter_context(subprocess.Popen(shlex.split(site.build_command(name)), env=env))
            stack.callback(server.kill)
        eventually(lambda: is_listening(site.ports["a"]) and is_listening(site.ports["b"]), "both listen")
        yield site


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with run_site(tmp_path) as running:
        yield running


def run(lb: LoadBalancer, *arguments: str) -> CommandResult:
    return loadbalancer(*arguments, "--url", f"http://127.0.0.1:{lb.port}")


def expect(lb: LoadBalancer, line: str, headers: dict[str, str] | None = None) -> None:
    """Wait until a request reaches the server and has the credentials that `line` names."""
    eventually(lambda: lb.call("GET", "/app", None, headers).body.decode() == line, f"a request gets {line}")


@contextmanager
def send_requests(lb: LoadBalancer, *paths: str) -> Iterator[None]:
    """Keep requesting the paths for the duration of the block."""

    def send() -> None:
        while not is_over:
            for path in paths:
                lb.call("GET", path)

    is_over = False
    with ThreadPoolExecutor(1) as pool:
        sender = pool.submit(send)
        try:
            yield
        finally:
            is_over = True
        sender.result()


def restart(lb: LoadBalancer) -> None:
    assert lb.stop() == 0
    lb.start()


def list_versions(lb: LoadBalancer) -> list[int]:
    return [entry["version"] for entry in lb.call("GET", "/lb/versions").json["message"]["versions"]]


@pytest.mark.parametrize(
    ("protocol", "options"), [("http1", ("--workers", "2")), ("h2c", ())], ids=["workers", "h2c"]
)
def test_keys_stay_with_their_servers(site: Site, protocol: str, options: tuple[str, ...]) -> None:
    site.protocol = protocol
    site.configure("a", "secret-a")
    with site.make_load_balancer(*options) as lb:
        expect(lb, "a secret-a")
        with send_requests(lb, "/app/only/a", "/app/only/b"):
            assert site.apply(lb, "down", "secret-down") == 1
            expect(lb, "a secret-a")
            assert site.apply(lb, "b", "secret-b") == 0
            expect(lb, "b secret-b")
            assert run(lb, "rollback").returncode == 0
            expect(lb, "a secret-a")
        metrics = lb.call("GET", "/lb/metrics").body.decode()
        assert any('"skew"' in line and float(line.split()[-1]) for line in metrics.splitlines())
        restart(lb)
        expect(lb, "a secret-a")

        # The edit is to the key of `b`, so it must not be merged into the running version of `a`.
        assert site.apply(lb, "b", "secret-b2") == 0
        expect(lb, "b secret-b2")
        for path in ("versions", "deploy", "status", "services", "replicas"):
            assert b"secret-" not in lb.call("GET", f"/lb/{path}").body
    assert site.received == {"a secret-a", "b secret-b", "b secret-b2"}
    assert "secret-" not in json.dumps(lb.records)


def test_a_changed_key_is_a_version(site: Site) -> None:
    site.configure("a", None)
    with site.make_load_balancer() as lb:
        expect(lb, "a none")
        assert site.apply(lb, "a", "first") == 0
        assert site.apply(lb, "a", "second") == 0
        expect(lb, "a second", {"Authorization": "client"})
        assert list_versions(lb) == [3, 2, 1]
        assert run(lb, "rollback").returncode == 0
        expect(lb, "a first", {"Authorization": "client"})
        assert run(lb, "rollback", "1").returncode == 0
        expect(lb, "a client", {"Authorization": "client"})


def test_own_replicas_and_an_upstream_keep_their_headers(site: Site) -> None:
    site.configure("own", "old")
    with site.make_load_balancer() as lb:
        expect(lb, "own old")
        assert site.apply(lb, "own", "inner") == 0
        expect(lb, "own inner")
        assert list_versions(lb) == [1]
        site.record.write_text("")

        with send_requests(lb, "/app/only/a", "/app/only/own"):
            assert site.apply(lb, "a", "outer") == 0
            expect(lb, "a outer")
            assert run(lb, "rollback").returncode == 0
            expect(lb, "own inner")
        restart(lb)
        expect(lb, "own inner")
        with send_requests(lb, "/app/only/a", "/app/only/own"):
            assert run(lb, "rollback", "2").returncode == 0
            expect(lb, "a outer")
            assert site.apply(lb, "own", None) == 0
            expect(lb, "own none")
            assert run(lb, "rollback").returncode == 0
            expect(lb, "a outer")
    assert site.received == {"own inner", "own none", "a outer"}


def test_an_upgrade_keeps_the_headers_without_a_deployment(site: Site) -> None:
    site.configure("a", "secret-a")
    with site.make_load_balancer(release=WITH_PROCESS_TYPES) as old:
        expect(old, "a secret-a")
        assert site.apply(old, "b", "secret-b") == 0
    site.record.write_text("")

    lb = site.make_load_balancer("--port", str(old.port))
    lb.port = old.port
    with lb:
        expect(lb, "b secret-b")
        assert run(lb, "apply", str(site.file)).returncode == 0
        restart(lb)
        expect(lb, "b secret-b")
        assert list_versions(lb) == [2, 1]
        lb.assert_not_logged(LogCode.CONFIG_CHANGE_DEPLOYING)
        # The earlier release has not stored the key of `a`.
        assert run(lb, "rollback").returncode == 0
        expect(lb, "a none")
    assert site.received == {"b secret-b", "a none"}
