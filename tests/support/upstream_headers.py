"""An external site that shows which request headers it receives."""

import json
import os
import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.harness import (
    CommandResult,
    LoadBalancer,
    eventually,
    free_port,
    loadbalancer,
    replica_command,
)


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
        self.file.write_text("".join(lines))

    def make_load_balancer(self, *options: str) -> LoadBalancer:
        env = {"XDG_STATE_HOME": str(self.folder / "state")}
        lb = LoadBalancer("--config", str(self.file), "--fleet", "keys", *options, replicas=None, env=env)
        lb.change("loadbalancer.platform.deploy.deployer", DEFAULT_BAKE_SECONDS=0.2)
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


def run(lb: LoadBalancer, *arguments: str) -> CommandResult:
    return loadbalancer(*arguments, "--url", f"http://127.0.0.1:{lb.port}")


def expect(lb: LoadBalancer, line: str, headers: dict[str, str] | None = None) -> None:
    """Wait until a request reaches the server and has the credentials that `line` names."""
    eventually(lambda: lb.call("GET", "/app", None, headers).body.decode() == line, f"a request gets {line}")
