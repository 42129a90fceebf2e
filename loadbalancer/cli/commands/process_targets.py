"""Resolves the `SERVICE.TYPE` arguments of `scale`, `restart` and `logs` to a service and a process type."""

from dataclasses import dataclass

import click

from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError, EndpointNotFoundError
from loadbalancer.error_codes import ErrorCode


@dataclass(frozen=True, slots=True)
class ProcessTarget:
    """One process type, or all, of a service. `process` is empty for all, and `service` for the default."""

    service: str
    process: str = ""

    def list_hostnames(self, client: AdminClient) -> list[str]:
        """Return the hostnames of the target's replicas. Raise `CommandError` if the type does not exist."""
        client = client.for_service(self.service)
        try:
            types = client.list_processes()["processes"]
        except EndpointNotFoundError:  # An earlier release has only web replicas.
            types = []
            if not self.process:
                return [*client.list_members()["replicas"]]
        selected = [kind for kind in types if self.process in ("", kind["name"])]
        if self.process and not selected:
            known = ", ".join(kind["name"] for kind in types) or "none"
            raise CommandError(
                f"the service has no process type '{self.process}'; available types: {known}",
                code=ErrorCode.UNKNOWN_PROCESS_TYPE,
            )
        members = [replica for kind in selected for replica in kind["replicas"]]
        return [replica["hostname"] for replica in members if replica["state"] != "draining"]


def parse_scale_argument(argument: str, selected: str) -> tuple[ProcessTarget, int]:
    """Parse `[SERVICE[.TYPE]=]N`, or raise `click.UsageError`. `selected` is the value of `--service`."""
    name, _, number = argument.rpartition("=")
    if not number.isdecimal():
        raise click.UsageError(f"'{number}' is not a whole number")
    if name and selected:
        raise click.UsageError("the service is specified twice; omit --service")
    service, dot, process = name.partition(".")
    if dot and not (service and process):
        raise click.UsageError(f"'{name}' must have the form SERVICE.TYPE")
    return ProcessTarget(service or selected, process), int(number)


def find_process_target(argument: str, client: AdminClient) -> ProcessTarget | None:
    """Return the target that `argument` names if it has the form `SERVICE.TYPE`, or None if it is a hostname.

    A hostname may contain a dot too, so the first part must be the name of a service.
    """
    service, _, process = argument.partition(".")
    if not process:
        return None
    if selected := client.service:
        return ProcessTarget(service, process) if service == selected else None
    if any(row["service"] == service for row in client.list_services()["services"]):
        return ProcessTarget(service, process)
    return None
