"""Resolves the `SERVICE.TYPE` arguments of `scale`, `restart` and `logs` to a service and a process type."""

from dataclasses import dataclass
from typing import Any

import click

from loadbalancer.cli.client import admin_client
from loadbalancer.error_codes import ErrorCode


@dataclass(frozen=True, slots=True)
class ProcessTarget:
    """One process type, or all, of the service that `url` addresses. `process` is empty for all."""

    url: str
    process: str = ""

    def list_hostnames(self, token: str | None) -> list[str]:
        """Return the hostnames of the target's replicas. Raise `CommandError` if the type does not exist."""
        try:
            types = admin_client.call(self.url, "GET", "/lb/processes", token)["processes"]
        except admin_client.EndpointNotFoundError:  # An earlier release has only web replicas.
            types = []
            if not self.process:
                return [*admin_client.call(self.url, "GET", "/lb/rep", token)["replicas"]]
        selected = [kind for kind in types if self.process in ("", kind["name"])]
        if self.process and not selected:
            known = ", ".join(kind["name"] for kind in types) or "none"
            raise admin_client.CommandError(
                f"the service has no process type '{self.process}'; available types: {known}",
                code=ErrorCode.UNKNOWN_PROCESS_TYPE,
            )
        members: list[dict[str, Any]] = [replica for kind in selected for replica in kind["replicas"]]
        return [replica["hostname"] for replica in members if replica["state"] != "draining"]


def parse_scale_argument(argument: str, url: str) -> tuple[ProcessTarget, int]:
    """Parse `[SERVICE[.TYPE]=]N`. Raise `click.UsageError` if it is malformed."""
    name, _, number = argument.rpartition("=")
    if not number.isdecimal():
        raise click.UsageError(f"'{number}' is not a whole number")
    if name and admin_client.parse_service_name(url):
        raise click.UsageError("the service is specified twice; omit --service")
    service, dot, process = name.partition(".")
    if dot and not (service and process):
        raise click.UsageError(f"'{name}' must have the form SERVICE.TYPE")
    url = admin_client.build_service_url(url, service) if service else url
    return ProcessTarget(url, process), int(number)


def find_process_target(argument: str, url: str, token: str | None) -> ProcessTarget | None:
    """Return the target that `argument` names if it has the form `SERVICE.TYPE`, or None if it is a hostname.

    A hostname may contain a dot too, so the first part must be the name of a service.
    """
    service, _, process = argument.partition(".")
    if not process:
        return None
    if selected := admin_client.parse_service_name(url):
        return ProcessTarget(url, process) if service == selected else None
    if any(
        row["service"] == service for row in admin_client.call(url, "GET", "/lb/services", token)["services"]
    ):
        return ProcessTarget(admin_client.build_service_url(url, service), process)
    return None
