"""The commands that change the configuration: `apply` and `forget`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import click

from loadbalancer.cli.client import admin_client
from loadbalancer.cli.commands.connection_options import add_connection_options
from loadbalancer.cli.commands.deploy import print_drift
from loadbalancer.cli.output import job_output
from loadbalancer.cli.output.change_progress import follow_changes, format_change
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError


@click.command(short_help="Apply a configuration file.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--check", is_flag=True, help="Only validate the file and show what would change.")
@click.option("--force", is_flag=True, help="Also undo what `deploy` and `rollback` changed, to match FILE.")
@add_connection_options
def apply(file: Path, check: bool, force: bool, url: str, token: str | None) -> None:
    """Apply the configuration in FILE to a running load balancer without dropping requests.

    Services are added, removed and updated, and options that require a restart are listed. If a service
    cannot be updated or its new version is rolled back, the exit status is 1 and the reason is printed to
    standard error.
    """
    from loadbalancer.config.text_file import read_toml

    try:
        table = read_toml(file)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    query = {name: "true" for name, is_set in (("check", check), ("force", force)) if is_set}
    printers = {
        name: job_output.PreDeployPrinter(admin_client.build_service_url(url, name), token)
        for name in (() if check else job_output.list_services_with_commands(table))
    }
    try:
        with job_output.print_in_background(printers.values()):
            applied = _send(file, table, query, url, token)
    except admin_client.NotRunningError:
        if not check:
            raise
        _check_offline(file, table)
        return
    in_progress = [f"{service}: a deployment is already in progress" for service in applied["deploying"]]
    changes = [format_change(change) for change in applied["changes"]]
    for change in changes or in_progress or ["nothing changes"]:
        print(change)
    if applied["after_restart"]:
        print(f"after a restart: {', '.join(applied['after_restart'])}")
    failures = follow_changes(applied, url, token, printers)
    print_drift(applied.get("drift", {}))
    if failures:
        raise admin_client.CommandError("\n".join(failures))


def _send(file: Path, table: dict[str, Any], query: dict[str, str], url: str, token: str | None) -> Any:
    """Send the file. If it names a directory, say from where, so that the server does not use its own."""
    from loadbalancer.config.published_directories import identify_directory, names_directory

    def put(parameters: dict[str, str]) -> Any:
        path = f"/lb/services?{urlencode(parameters)}" if parameters else "/lb/services"
        return admin_client.call_across_restart(url, "PUT", path, token, table)

    if names_directory(table):
        try:
            return put(query | {"directories": ",".join(map(identify_directory, (file.parent, Path())))})
        except admin_client.CommandError as error:
            # An earlier release rejects the parameter. An unknown key of the file just fails once more.
            if error.code is not ErrorCode.UNKNOWN_OPTION:
                raise
    return put(query)


def _check_offline(file: Path, table: dict[str, Any]) -> None:
    """Validate a configuration file without a running load balancer, as `serve --config` would, but treat
    warnings as errors.
    """
    from loadbalancer.config.loader.sources import SettingsError, load_configuration
    from loadbalancer.tls.manual_certificates import find_certificate_errors

    try:
        try:
            configuration = load_configuration({}, file, os.environ)
        except SettingsError as error:
            if error.code is not ErrorCode.UNSUPPORTED_BY_BACKEND or "backend" in table:
                raise
            # The configuration of a containerized load balancer may omit the backend.
            configuration = load_configuration({}, file, {"LB_BACKEND": "swarm", **os.environ})
        configuration.reject_warnings()
    except BadRequestError as error:
        raise admin_client.CommandError(str(error), code=error.code) from None
    if unusable := find_certificate_errors(configuration.settings):
        raise admin_client.CommandError("\n".join(unusable))
    print(f"{file} is valid; no load balancer is running to compare it with")


@click.command(short_help="Delete the saved versions of a removed service.")
@click.argument("name")
@add_connection_options
def forget(name: str, url: str, token: str | None) -> None:
    """Delete the saved versions of the removed service NAME. If it is added again, it starts from scratch."""
    print(admin_client.call(url, "DELETE", f"/lb/retired/{quote(name, safe='')}", token))
