"""Runs the scripts of `setup` as root, over SSH or on this machine."""

import json
import shlex
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Self

import click

from loadbalancer.cli.client.address import SERVER_FOLDER, SERVER_SOCKET
from loadbalancer.cli.client.ssh import SshDestination, prepare_command
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.server.plan import CONFIG_FILE, ServerFacts, SetupPlan
from loadbalancer.util.printable import make_printable

_PATHS = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "PREFIX": SERVER_FOLDER,
    "CONFIG": CONFIG_FILE,
    "SOCKET": SERVER_SOCKET,
    "STATE": "/var/lib/loadbalancer",
    "UNIT": "/etc/systemd/system/loadbalancer.service",
    "LAUNCHER": "/usr/local/bin/loadbalancer",
}


class ServerShell:
    """A way to run commands as root on a server, or on this machine if `destination` is None."""

    def __init__(self, destination: SshDestination | None) -> None:
        self.name = destination.host if destination else "this machine"
        self._destination = destination
        self._sudo: tuple[str, ...] = ()
        self._password_line = b""

    @classmethod
    def open(cls, destination: SshDestination | None) -> Self:
        """Log in, and ask for the password of sudo if it needs one. May raise `CommandError`."""
        if destination is None and sys.platform != "linux":
            raise CommandError("this machine does not run Linux; name a server: loadbalancer setup USER@HOST")
        shell = cls(destination)
        shell._become_root()
        return shell

    def inspect(self) -> ServerFacts:
        """Return the state of the server, without changing it."""
        result = self._run(("sh", "-c", _render_script("inspect.sh")))
        if result.returncode:
            raise CommandError(f"cannot inspect {self.name}: {_describe_failure(result)}")
        return parse_facts(result.stdout.decode(errors="replace"))

    def install(self, plan: SetupPlan) -> None:
        """Carry out a plan, with its progress on standard output. May raise `CommandError`."""
        command = ("sh", "-c", render_install_script(plan))
        if self._run(command, plan.release.archive, capture=False).returncode:
            raise CommandError(f"setup did not finish on {self.name}; fix the cause above, and run it again")

    def _become_root(self) -> None:
        if self._run(("id", "-u")).stdout.split()[-1:] == [b"0"]:
            return
        self._sudo = ("sudo", "-n")
        result = self._run(("true",))
        if result.returncode == 1 and sys.stdin.isatty():
            password = click.prompt(f"Password for sudo on {self.name}", hide_input=True, err=True)
            # With -k, sudo always reads the password, which therefore never reaches the command's input.
            self._sudo = ("sudo", "-k", "-S", "-p", "")
            self._password_line = f"{password}\n".encode()
            result = self._run(("true",))
        if result.returncode:
            raise CommandError(
                f"cannot become root on {self.name} ({_describe_failure(result)}); log in as root, or as a "
                "user who may use sudo"
            )

    def _run(
        self, program: Sequence[str], data: bytes = b"", *, capture: bool = True
    ) -> "subprocess.CompletedProcess[bytes]":
        command = ("env", *self._sudo, *program)  # `env` reports a missing sudo in the same way everywhere.
        argv = prepare_command(self._destination, command) if self._destination else command
        return subprocess.run(argv, input=self._password_line + data, capture_output=capture)


def parse_facts(output: str) -> ServerFacts:
    """Parse the lines of `inspect.sh`, or raise `CommandError` if the configuration file is invalid."""
    values: defaultdict[str, list[str]] = defaultdict(list)
    for line in output.splitlines():
        name, _, value = line.partition("=")
        values[name].append(value)
    try:
        options = tomllib.loads("\n".join(values["config"]))
    except tomllib.TOMLDecodeError as error:
        raise CommandError(f"{CONFIG_FILE} on the server is invalid: {error}; correct it first") from None
    return ServerFacts(
        system="".join(values["system"]) or "an unknown system",
        system_version="".join(values["system_version"]),
        has_systemd="systemd" in values,
        has_docker="docker" in values,
        has_access="access" in values,
        has_docker_access="docker_access" in values,
        has_ipv6="ipv6" in values,
        conflicts=tuple(values["conflict"]),
        used_ports=frozenset(int(port, 16) for port in values["port"]),
        release="".join(values["release"]),
        is_running="running" in values,
        is_interrupted="interrupted" in values,
        options=options,
    )


def render_install_script(plan: SetupPlan) -> str:
    """Return the shell script that carries out a plan."""
    lines = [
        f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in plan.changed_options.items()
    ]
    return _render_script(
        "install.sh",
        RELEASE=plan.release.name,
        COMPILE=str(int(plan.release.is_compiled)),
        DOCKER=str(int(plan.needs_docker)),
        OPTIONS="\n".join(lines),
    )


def _render_script(name: str, **variables: str) -> str:
    """Return a script with the assignments of its variables after its introduction."""
    introduction, _, body = Path(__file__).with_name(name).read_text("utf-8").partition("\n\n")
    assignments = "\n".join(f"{key}={shlex.quote(value)}" for key, value in (_PATHS | variables).items())
    return f"{introduction}\n\n{assignments}\n\n{body}"


def _describe_failure(result: "subprocess.CompletedProcess[bytes]") -> str:
    reason = " ".join(result.stderr.decode(errors="replace").split())
    return make_printable(reason) or f"exit status {result.returncode}"
