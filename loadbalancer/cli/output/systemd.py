"""Generates a systemd unit (systemd.service(5)) that runs `serve` with the options and environment of the
current shell. No I/O.

Unit files are world-readable, so secrets go into an environment file. If there are secrets, the unit does not
start without that file.
"""

import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from loadbalancer.config.dependencies import compute_stop_order
from loadbalancer.config.services import Configuration
from loadbalancer.config.settings import (
    ENV_PREFIX,
    SECRET_OPTIONS,
    SERVICE_ENV_PREFIX,
    to_env_name,
    to_option_name,
)

ENV_FILE_PATH = "/etc/loadbalancer.env"

INHERITED_VARIABLES = (
    "PATH",
    "LANG",
    "VIRTUAL_ENV",
    "PYTHONPATH",
    "XDG_STATE_HOME",
    "DOCKER_HOST",
    "DOCKER_CONFIG",
)
"""Environment variables that are copied from the shell into the unit. The load balancer needs them to find
programs, its saved state and the Docker Engine.
"""

STOP_MARGIN_SECONDS = 30
"""Time that is added to the configured drain and stop timeouts to get the unit's `TimeoutStopSec`."""

_UNIT_TEMPLATE = """\
# Save as /etc/systemd/system/loadbalancer.service, then:
#   systemctl daemon-reload && systemctl enable --now loadbalancer
[Unit]
Description=Load balancer on port {port}
Wants={dependencies}
After={dependencies}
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
# The load balancer drains and stops its replicas, and replaces one that runs out of memory.
KillMode={kill_mode}
OOMPolicy=continue
TimeoutStopSec={stop_timeout}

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
        names.update(name for name in self.options.get("env", ()) if name in self.environ)
        names.update(name for name, value in self.environ.items() if value and _is_secret(name))
        return sorted(names)

    def list_warnings(self) -> Iterator[str]:
        """Yield warnings about secrets that must be moved to an environment file, and about using `--fresh`
        in a unit.
        """
        if self.secrets:
            lines = ", ".join(f"{name}=…" for name in self.secrets)
            yield f"every user can read unit files, so put {lines} in {ENV_FILE_PATH}, with mode 600"
        if any("=" in variable for variable in self.options.get("env", ())):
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
            # With `mixed`, systemd would kill the kept replicas once the load balancer has exited.
            kill_mode="process" if settings.on_exit == "keep" and not engine else "mixed",
            stop_timeout=math.ceil(compute_stop_seconds(self.configuration)) + STOP_MARGIN_SECONDS,
        )

    def _render_environment(self) -> Iterator[str]:
        settings, secrets = self.configuration.settings, self.secrets
        for name, value in sorted(self.environ.items()):
            is_option = name.startswith(ENV_PREFIX) and name != to_env_name("url")
            if value and (is_option or name in INHERITED_VARIABLES) and name not in secrets:
                yield "Environment=" + _quote(f"{name}={value}")
        yield f"EnvironmentFile={'' if secrets else '-'}{ENV_FILE_PATH}"
        if any(0 < port < 1024 for port in (settings.port, settings.http_port)):
            yield "AmbientCapabilities=CAP_NET_BIND_SERVICE"

    def _render_arguments(self) -> Iterator[str]:
        for name, provided in self.options.items():
            if provided is True:
                yield to_option_name(name)
            elif provided is not None and name not in SECRET_OPTIONS - {"env"}:
                for value in provided if isinstance(provided, tuple) else (provided,):
                    yield f"{to_option_name(name)} {_quote(str(value)).replace('$', '$$')}"


def compute_stop_seconds(configuration: Configuration) -> float:
    """Return how long a graceful shutdown can take, which is the sum of its consecutive steps."""
    background = {}
    web_replicas = {}
    for service in configuration.services:
        settings = service.settings
        workers = [process.stop_timeout or 0 for process in settings.process.values()]
        background[service.name] = max([settings.stop_timeout, *workers])
        web_replicas[service.name] = settings.drain_timeout + settings.stop_timeout
    first, *later = compute_stop_order({**dict.fromkeys(background, ()), **configuration.dependencies})
    seconds = max(background[name] for name in first)
    seconds += configuration.settings.drain_timeout
    seconds += max(web_replicas[name] for name in first)
    for group in later:  # A service that others depend on stops all its replicas in one step.
        seconds += max(max(background[name], web_replicas[name]) for name in group)
    return seconds


def _is_secret(variable: str) -> bool:
    if variable.startswith(SERVICE_ENV_PREFIX):
        return variable.endswith(tuple(f"_{name.upper()}" for name in SECRET_OPTIONS))
    return variable in map(to_env_name, SECRET_OPTIONS)


def _quote(argument: str) -> str:
    """Quote an argument so that systemd reads it literally (systemd.syntax(7))."""
    if re.fullmatch(r"[\w@+=:,./-]+", argument):
        return argument
    escaped = re.sub(r'[\\"]', r"\\\g<0>", argument).replace("%", "%%")
    return '"' + re.sub(r"[\x00-\x1f]", lambda match: f"\\x{ord(match[0]):02x}", escaped) + '"'
