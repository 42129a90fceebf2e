"""Generates a systemd unit (systemd.service(5)) that runs `serve` with the options and environment of the
current shell. No I/O.

Unit files are world-readable, so secrets go into an environment file. If there are secrets, the unit does not
start without that file.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from loadbalancer.api.defaults import ENV_PREFIX, OTLP_HEADERS_VARIABLE
from loadbalancer.cli.address import SERVER_SOCKET
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.services import Configuration
from loadbalancer.config.settings import SECRET_OPTIONS, SERVICE_ENV_PREFIX, to_env_name, to_option_name
from loadbalancer.util.systemd import STOP_TIMEOUT_SECONDS, UNIT_VARIABLE

ENV_FILE_PATH = "/etc/loadbalancer.env"

_PROXY_VARIABLES = ("HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy")

INHERITED_VARIABLES = (
    "PATH",
    "LANG",
    "VIRTUAL_ENV",
    "PYTHONPATH",
    "XDG_STATE_HOME",
    "DOCKER_HOST",
    "DOCKER_CONFIG",
    *_PROXY_VARIABLES,
)
"""Environment variables that are copied from the shell into the unit. The load balancer needs them to find
programs, its saved state, the Docker Engine and a forward proxy.
"""

_UNIT_TEMPLATE = """\
# Save as /etc/systemd/system/loadbalancer.service, then:
#   systemctl daemon-reload && systemctl enable --now loadbalancer
[Unit]
Description=Load balancer on port {port}
Wants={dependencies}
# At shutdown, the load balancer asks over D-Bus whether the machine is stopping.
After={dependencies} dbus.service
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
WorkingDirectory={folder}
{environment}
ExecStart={command}
ExecReload=/bin/sh -c "kill -HUP $$MAINPID"
SyslogIdentifier=loadbalancer
Restart=always
RestartSec=2
NoNewPrivileges=yes
# The load balancer drains and stops its replicas, and replaces one that runs out of memory.
KillMode={kill_mode}
OOMPolicy=continue
# It extends this timeout for as long as its services may take to stop.
TimeoutStopSec={stop_timeout}
NotifyAccess=all

[Install]
WantedBy=multi-user.target"""


@dataclass(frozen=True, slots=True)
class SystemdUnit:
    """A systemd service unit for `loadbalancer serve`.

    Args:
        configuration: The configuration merged from all sources.
        options: The command-line values by field name. None and () mean that the option was not passed.
        environ: The shell's environment.
        python: The path of the interpreter.
        user: The user that runs the load balancer.
        folder: The working directory.
    """

    configuration: Configuration
    options: Mapping[str, Any]
    environ: Mapping[str, str]
    python: str
    user: str
    folder: str

    @property
    def secrets(self) -> list[str]:
        """The names of the secret variables, which are left out of the unit and must be defined in
        `ENV_FILE_PATH`.
        """
        names = {to_env_name(name) for name in SECRET_OPTIONS - {"env"} if self.options.get(name)}
        names.update(name for name in RawOptions(self.options).env or () if name in self.environ)
        names.update(name for name, value in self.environ.items() if value and _is_secret(name, value))
        return sorted(names)

    def list_warnings(self) -> Iterator[str]:
        """Yield warnings about secrets that must be moved to an environment file, and about using `--fresh`
        in a unit.
        """
        if self.secrets:
            lines = ", ".join(f"{name}=…" for name in self.secrets)
            yield f"every user can read unit files, so put {lines} in {ENV_FILE_PATH}, with mode 600"
        if any("=" in variable for variable in RawOptions(self.options).env or ()):
            yield "every user can read the values of --env in a unit file; use --env-file for secrets"
        if self.configuration.settings.fresh:
            yield "with --fresh, every restart or reboot discards the deployed versions"

    def render(self) -> str:
        """Return the text of the unit file."""
        settings = self.configuration.settings
        engine = "" if settings.effective_backend() == "process" else " docker.service"
        program = f"{_quote(self.python)} -P -m loadbalancer serve"
        return _UNIT_TEMPLATE.format(
            port=settings.port,
            dependencies=f"network-online.target{engine}",
            user=self.user,
            folder=self.folder.replace("%", "%%"),
            environment="\n".join(self._render_environment()),
            command=" \\\n    ".join((program, *self._render_arguments())),
            # With `mixed`, systemd would kill the replica processes when the load balancer crashes.
            kill_mode="mixed" if engine else "process",
            stop_timeout=STOP_TIMEOUT_SECONDS,
        )

    def _render_environment(self) -> Iterator[str]:
        settings, secrets = self.configuration.settings, self.secrets
        for name, value in sorted(self.environ.items()):
            is_option = name.startswith(ENV_PREFIX) and name != to_env_name("url")
            if value and (is_option or name in INHERITED_VARIABLES) and name not in secrets:
                yield "Environment=" + _quote(f"{name}={value}")
        yield f"Environment={UNIT_VARIABLE}=1"
        yield f"EnvironmentFile={'' if secrets else '-'}{ENV_FILE_PATH}"
        if any(0 < port < 1024 for port in (settings.port, settings.http_port)):
            yield "AmbientCapabilities=CAP_NET_BIND_SERVICE"
        if settings.admin_listen.removeprefix("unix:") == SERVER_SOCKET:
            yield f"RuntimeDirectory={PurePosixPath(SERVER_SOCKET).parent.name}"
            yield "RuntimeDirectoryPreserve=yes"

    def _render_arguments(self) -> Iterator[str]:
        for name, provided in self.options.items():
            if provided is True:
                yield to_option_name(name)
            elif provided is not None and name not in SECRET_OPTIONS - {"env"}:
                for value in provided if isinstance(provided, tuple) else (provided,):
                    yield f"{to_option_name(name)} {_quote(str(value)).replace('$', '$$')}"


def _is_secret(variable: str, value: str) -> bool:
    if variable in _PROXY_VARIABLES:
        return "@" in value
    if variable.startswith(SERVICE_ENV_PREFIX):
        return variable.endswith(tuple(f"_{name.upper()}" for name in SECRET_OPTIONS))
    return variable in (OTLP_HEADERS_VARIABLE, *map(to_env_name, SECRET_OPTIONS))


def _quote(argument: str) -> str:
    """Quote an argument so that systemd reads it literally (systemd.syntax(7))."""
    if re.fullmatch(r"[\w@+=:,./-]+", argument):
        return argument
    escaped = re.sub(r'[\\"]', r"\\\g<0>", argument).replace("%", "%%")
    return '"' + re.sub(r"[\x00-\x1f]", lambda match: f"\\x{ord(match[0]):02x}", escaped) + '"'
