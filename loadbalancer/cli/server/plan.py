"""Decides what `setup` must change on a server, or why it must not start. No I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import click
from pydantic import ValidationError

from loadbalancer.cli.client.address import SERVER_SOCKET
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.server.release import Release
from loadbalancer.config.global_options import GlobalOptions
from loadbalancer.error_codes import ErrorCode

CONFIG_FILE = "/etc/loadbalancer/server.toml"

OLDEST_SYSTEMS = {"debian": 12, "ubuntu": 24}
"""The first long-term releases whose Python is new enough."""

_INITIAL_OPTIONS = {
    "backend": "docker",
    "host": "::",
    "port": 80,
    "empty": True,
    "admin-listen": f"unix:{SERVER_SOCKET}",
    "admin-paths": "none",
}
_IPV4_OPTIONS = {"host": "0.0.0.0"}  # noqa: S104
_HTTPS_OPTIONS = {"port": 443, "http-port": 80}

Options = Mapping[str, object]
"""Top-level keys of the configuration file."""


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """What `inspect.sh` has found.

    Args:
        system: `ID` of os-release(5).
        system_version: Its `VERSION_ID`, which is empty for a rolling release.
        has_access: Whether the user who logs in may use the admin socket.
        has_docker_access: Whether that user may use Docker.
        has_ipv6: Whether the kernel has IPv6 sockets, which accept IPv4 clients too.
        conflicts: Files and users of another installation that `setup` would have to replace.
        used_ports: The TCP ports on which any program listens.
        release: The last release that `setup` has seen serving, or "".
        is_interrupted: Whether a run has ended while it switched releases or options.
    """

    system: str = "debian"
    system_version: str = ""
    has_systemd: bool = True
    has_docker: bool = False
    has_access: bool = False
    has_docker_access: bool = False
    has_ipv6: bool = True
    conflicts: tuple[str, ...] = ()
    used_ports: frozenset[int] = frozenset()
    release: str = ""
    is_running: bool = False
    is_interrupted: bool = False
    options: Options = field(default_factory=dict, repr=False)


NEW_SERVER = ServerFacts()


@dataclass(frozen=True, slots=True)
class SetupPlan:
    """The input of `install.sh`.

    Args:
        steps: What it will do, in words. There are none if the server is up to date.
    """

    release: Release
    changed_options: Options
    needs_docker: bool
    steps: tuple[str, ...]


def check_options(options: Mapping[str, str | None]) -> Options:
    """Return the given command-line options as configuration keys, or raise `click.UsageError`."""
    given = {name: value for name, value in options.items() if value is not None}
    try:
        GlobalOptions.model_validate(given)
    except ValidationError as error:
        first = error.errors()[0]
        option = str(first["loc"][0]).replace("_", "-")
        raise click.UsageError(f"--{option}: {first['msg'].removeprefix('Value error, ')}") from None
    keys = {name.replace("_", "-"): value for name, value in given.items()}
    for key, value in keys.items():
        if not value:
            raise click.UsageError(f"--{key} is empty; pass a value, or leave the option out")
    return keys


def make_plan(facts: ServerFacts, release: Release, given: Options) -> SetupPlan:
    """Return the plan for a server, or raise `CommandError` if it cannot be set up."""
    _check_system(facts)
    initial = _INITIAL_OPTIONS if facts.has_ipv6 else _INITIAL_OPTIONS | _IPV4_OPTIONS
    options = {**(facts.options or initial), **given}
    if options.get("acme-email") and options.get("port") == _INITIAL_OPTIONS["port"]:
        options |= _HTTPS_OPTIONS
    _check_change(facts, options)
    changed = {key: value for key, value in options.items() if facts.options.get(key) != value}
    needs_docker = options.get("backend") == "docker"
    steps = ["install Docker"] if needs_docker and not facts.has_docker else []
    steps += _list_steps(facts, release, options, changed)
    return SetupPlan(release, changed, needs_docker, tuple(steps))


def _check_system(facts: ServerFacts) -> None:
    oldest = OLDEST_SYSTEMS.get(facts.system)
    major = facts.system_version.partition(".")[0]
    if oldest is None or (major.isdigit() and int(major) < oldest) or not facts.has_systemd:
        found = f"{facts.system} {facts.system_version}".strip()
        raise CommandError(
            f"setup needs Debian 12, Ubuntu 24.04 or later with systemd, but found {found}"
            f"{'' if facts.has_systemd else ' without systemd'}; --dry-run prints commands that you can adapt"
        )
    if facts.conflicts:
        raise CommandError(
            f"setup cannot take over an installation that it did not make: {', '.join(facts.conflicts)}; "
            "keep upgrading that with pip, or uninstall it first"
        )


def _check_change(facts: ServerFacts, options: Options) -> None:
    if options.get("acme-root") and not options.get("acme-email"):
        raise CommandError("--acme-root has no effect without --acme-email", code=ErrorCode.MISSING_OPTION)
    if facts.release and facts.options and options.get("backend") != facts.options.get("backend"):
        raise CommandError(
            f"the server uses --backend {facts.options.get('backend')}, and its services would not run on "
            "another backend; leave the option out, or uninstall the load balancer first",
            code=ErrorCode.CONFLICTING_OPTIONS,
        )
    if facts.is_running and facts.is_interrupted:
        return  # The load balancer may already have the new ports.
    own_ports = _list_ports(facts.options) if facts.is_running else []
    for port in _list_ports(options):
        if port in facts.used_ports and port not in own_ports:
            raise CommandError(
                f"another program listens on port {port}; find it with `sudo ss -ltnp`, and stop it first"
            )


def _list_ports(options: Options) -> list[object]:
    return [options[key] for key in ("http-port", "port") if options.get(key)]


def _list_steps(facts: ServerFacts, release: Release, options: Options, changed: Options) -> Iterator[str]:
    if not facts.release:
        yield f"install Python{' and a C compiler' if release.is_compiled else ''} with apt"
        yield "create the system user loadbalancer"
    if not facts.has_access:
        yield "add you to the group loadbalancer, whose members can deploy"
    if options.get("backend") == "docker" and not facts.has_docker_access:
        yield "add you to the group docker, whose members can deploy Compose projects and become root"
    if facts.release != release.name:
        replaced = f", in place of {facts.release}" if facts.release else ""
        yield f"install release {release.name} in /opt/loadbalancer{replaced}"
    if changed:
        yield f"set {', '.join(changed)} in {CONFIG_FILE}" if facts.options else f"write {CONFIG_FILE}"
    if not facts.is_running:
        ports = " and ".join(f"port {port}" for port in _list_ports(options))
        yield f"start the load balancer on {ports}, now and at each boot"
    elif changed or facts.release != release.name or facts.is_interrupted:
        yield "replace the running load balancer by a hot restart"
