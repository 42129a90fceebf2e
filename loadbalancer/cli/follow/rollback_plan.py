"""Prints the plan of a rollback, and asks whether it may loosen access controls."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from loadbalancer.api.advice import format_keys
from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.cli.follow.outcome import name_version, shorten_commit
from loadbalancer.cli.output.messages import print_message

if TYPE_CHECKING:
    from loadbalancer.api.deployments import (
        RollbackResult,
        ServiceRollback,
    )


def print_plan(plan: RollbackResult, *, is_dry_run: bool, restores_access: bool) -> None:
    lines = []
    for planned in plan["services"]:
        lines.append(_describe_undone(planned))
        if routes := ", ".join(planned["dropped_routes"]):
            if planned["to_version"] is None:
                lines.append(f"note: no version will serve {routes}")
            else:
                subject = name_version(planned["to_version"], planned["service"])
                lines.append(f"note: {subject} does not serve {routes}")
        if is_dry_run:
            lines += _predict_result(planned, restores_access=restores_access)

    for name in plan["removed"]:
        lines.append(
            f"{name}: the change has added it, so it is removed; its versions and data stay, and if it has "
            "data, `backup` fails until you `forget` it"
        )

    for restored in plan["restored"]:
        name = restored["service"]
        lines.append(f"{name}: the change has removed it, so it starts again")
        if routes := ", ".join(restored["left_out_routes"]):
            lines.append(f"note: {name} does not get {routes} back from another service")

    for name in plan["kept"]:
        lines.append(f"note: the change has also deployed {name}, which stays as it is")

    # The plan is the result of a dry run, and otherwise only a part of the progress.
    for line in lines:
        print_message(line, sys.stdout if is_dry_run else sys.stderr)


def _predict_result(planned: ServiceRollback, *, restores_access: bool) -> list[str]:
    """Return what a real rollback reports only while it runs."""
    if planned["to_version"] is None:
        return ["  no version would serve afterwards"]

    lines = [f"  version {planned['to_version']} would serve"]
    if keys := format_keys(planned["stricter_controls"]):
        if restores_access:
            lines.append(f"  it would admit more clients, through its value of {keys}")
        else:
            lines.append(f"  {keys} would stay as strict as now, unless you pass --restore-access")
    if routes := ", ".join(planned["left_out_routes"]):
        lines.append(f"  it would not get {routes} back from another service")
    return lines


def _describe_undone(planned: ServiceRollback) -> str:
    """Return the line that says which change a service undoes."""
    prefix = "" if planned["service"] == DEFAULT_SERVICE else f"{planned['service']}: "
    undone = planned["undone"]
    if undone is None or undone["version"] == planned["to_version"]:
        return f"{prefix}returning to version {planned['to_version']}"

    details = list(undone["changes"])
    if undone["commit"]:
        details.insert(0, f"commit {shorten_commit(undone['commit'])}")
    summary = f" ({', '.join(details)})" if details else ""
    return f"{prefix}undoing version {undone['version']}{summary}"


def ask_about_access(plan: RollbackResult) -> bool:
    """Return whether the user wants to loosen the access controls. Without a terminal, nobody can agree."""
    loosening = [planned for planned in plan["services"] if planned["stricter_controls"]]
    if not loosening or sys.stdin is None or not sys.stdin.isatty():
        return False

    for planned in loosening:
        subject = name_version(planned["to_version"] or 0, planned["service"])
        keys = format_keys(planned["stricter_controls"])
        click.echo(f"{subject} admits more clients, through its value of {keys}.", err=True)
    return click.confirm("Loosen those access controls too?", err=True)
