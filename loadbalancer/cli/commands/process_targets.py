"""Resolves the `SERVICE.TYPE` arguments of `scale`, `restart` and `logs` to a service and a process type."""

from dataclasses import dataclass

import click

from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.connection_options import get_scope, select_service
from loadbalancer.cli.errors import CommandError


@dataclass(frozen=True, slots=True)
class ProcessTarget:
    """One process type, or all, of a service. `process` is empty for all, and `service` for the default."""

    service: str
    process: str = ""

    def check_scalable(self, client: AdminClient) -> None:
        """Raise `CommandError` unless the service has the target's type, which is web by default."""
        if self.process:
            self.list_hostnames(client)
            return

        names = [kind["name"] for kind in client.for_service(self.service).list_processes()["processes"]]
        if names and "web" not in names:
            prefix = f"{self.service}." if self.service and not client.service else ""
            raise CommandError(
                f"the service has no web process; name a process type, as in {prefix}{names[0]}=N",
                code=ErrorCode.UNKNOWN_PROCESS_TYPE,
            )

    def list_hostnames(self, client: AdminClient) -> list[str]:
        """Return the hostnames of the target's replicas. Raise `CommandError` if the type does not exist."""
        types = client.for_service(self.service).list_processes()["processes"]
        selected = [kind for kind in types if self.process in ("", kind["name"])]
        if self.process and not selected:
            known = ", ".join(kind["name"] for kind in types) or "none"
            raise CommandError(
                f"the service has no process type '{self.process}'; available types: {known}",
                code=ErrorCode.UNKNOWN_PROCESS_TYPE,
            )

        members = [replica for kind in selected for replica in kind["replicas"]]
        return [replica["hostname"] for replica in members if replica["state"] != "draining"]


def parse_scale_argument(argument: str, client: AdminClient) -> tuple[ProcessTarget, int]:
    """Parse `[SERVICE[.TYPE]=]N` or `TYPE=N`, or raise `click.UsageError`."""
    name, _, number = argument.rpartition("=")
    if not number.isdecimal():
        raise click.UsageError(f"'{number}' is not a whole number")
    if not name:
        return ProcessTarget(select_service(client, is_change=True).service), int(number)

    service, dot, process = name.partition(".")
    if dot and not (service and process):
        raise click.UsageError(f"'{name}' must have the form SERVICE.TYPE")

    if client.service:
        if dot or name == client.service:
            raise click.UsageError("the service is specified twice; omit --service")
        return ProcessTarget(client.service, name), int(number)

    if (scope := get_scope()) is None:
        return ProcessTarget(service, process), int(number)
    if target := _find_other_target(name, client) or find_process_target(name, client):
        return target, int(number)

    raise CommandError(
        f"the project {scope.project.name} has no service or process type '{name}'; its services are "
        f"{', '.join(scope.services)}, and `{Command('services')}` lists all others",
        code=ErrorCode.UNKNOWN_SERVICE,
    )


def find_process_target(argument: str, client: AdminClient) -> ProcessTarget | None:
    """Return the target that `SERVICE.TYPE`, `TYPE` or a project's `SERVICE` names, or None for a hostname.

    A hostname may contain a dot too, so the first part must be the name of a service.
    """
    service, _, process = argument.partition(".")
    scope = get_scope()

    if scope is not None:
        if process and (target := _find_other_target(argument, client)):
            return target
        if (name := scope.project.resolve_service(service)) in scope.services:
            return ProcessTarget(name, process)
    elif process:
        known = (
            [client.service]
            if client.service
            else [row["service"] for row in client.list_services()["services"]]
        )
        return ProcessTarget(service, process) if service in known else None

    candidates = scope.services if scope else [client.service]
    matches = [name for name in candidates if _has_process_type(client.for_service(name), argument)]
    if scope is not None and len(matches) > 1:
        matches = [name for name in scope.list_default_services() if name in matches] or matches

    if len(matches) > 1:
        choices = " or ".join(f"{name}.{argument}" for name in matches)
        raise CommandError(
            f"several services have the process type {argument}; write {choices}",
            code=ErrorCode.SERVICE_REQUIRED,
        )
    return ProcessTarget(matches[0], argument) if matches else None


def _find_other_target(argument: str, client: AdminClient) -> ProcessTarget | None:
    """Return the target that `SERVICE[.TYPE]` names, if that service is outside the directory's project."""
    scope = get_scope()
    if scope is None:
        return None

    name, _, process = argument.partition(".")
    service = scope.find_other_service(name)
    if service is None:
        return None

    # In `scale worker=2`, the project's own process type comes before another project's service `worker`.
    own_clients = [client.for_service(own) for own in scope.list_running_services()]
    if not process and any(_has_process_type(own_client, name) for own_client in own_clients):
        return None

    if owner := scope.find_other_owner(service):
        click.echo(f"warning: the service {service} belongs to the project {owner}", err=True)
    return ProcessTarget(service, process)


def find_replica_service(hostname: str, client: AdminClient) -> str:
    """Return the project's service that has this replica, or else the one that a command means by default."""
    if (scope := get_scope()) is None:
        return client.service
    owners = (name for name in scope.services if hostname in ProcessTarget(name).list_hostnames(client))
    return next(owners, "") or scope.list_default_services()[0]


def _has_process_type(client: AdminClient, name: str) -> bool:
    """Return whether `name` is a process type of the service, and not the hostname of a replica too."""
    if name != name.lower():
        return False
    types = client.list_processes()["processes"]
    hostnames = {replica["hostname"] for kind in types for replica in kind["replicas"]}
    return name not in hostnames and any(kind["name"] == name for kind in types)
