"""The commands `run` and `jobs`."""

import json
import os
import sys
from contextlib import suppress
from typing import Any

import click

from loadbalancer.advice import cli_hint
from loadbalancer.cli.client import admin_client
from loadbalancer.cli.commands.connection_options import add_service_options
from loadbalancer.cli.output import job_output
from loadbalancer.config.command_line import find_shell_operator, is_assignment, mask_program
from loadbalancer.error_codes import ErrorCode

TIMEOUT_STATUS, NOT_FOUND_STATUS, SIGNAL_STATUS_OFFSET = 124, 127, 128
"""Exit statuses, as `timeout` and shells use them."""


class _NotExecutableError(admin_client.CommandError):
    """The program does not exist, or cannot be executed."""

    exit_code = NOT_FOUND_STATUS


@click.command(
    "run",
    short_help="Run a command in the current version.",
    context_settings={"allow_interspersed_args": False},
)
@click.argument("command", nargs=-1, required=True)
@click.option("--detach", "-d", is_flag=True, help="Run in the background, and print the ID for `jobs`.")
@click.option(
    "--tty/--no-tty",
    "-t/-T",
    default=None,
    help="Give the command a terminal; default: if the input and the output are one.",
)
@click.option(
    "--env",
    "-e",
    multiple=True,
    metavar="NAME=VALUE",
    help="Set a variable for this command only. NAME alone copies the value from this shell. Repeatable.",
)
@click.option("--no-input", "-n", is_flag=True, help="Do not pass on standard input.")
@click.option(
    "--timeout",
    type=click.FloatRange(0, min_open=True),
    metavar="SECONDS",
    help="Stop the command after this time; default: no limit.",
)
@add_service_options
def run_command(
    command: tuple[str, ...],
    detach: bool,
    tty: bool | None,
    env: tuple[str, ...],
    no_input: bool,
    timeout: float | None,
    url: str,
    token: str | None,
) -> int:
    """Run COMMAND with the code and the environment of the current version, and exit with its status.

    Ctrl-C interrupts the command. A lost connection stops it, unless --detach is given.

    \b
    loadbalancer run -- python manage.py createsuperuser
    """
    body: dict[str, Any] = {"command": command, "timeout": timeout}
    if env:  # An earlier release rejects the field.
        body["env"] = _resolve_variables(env)
    if detach and tty:
        raise click.UsageError("--tty cannot be combined with --detach")
    try:
        if not detach:
            status = _run_attached(url, token, body, tty, no_input)
            # A container starts even if its program is missing.
            if status == NOT_FOUND_STATUS and (hint := _explain_missing_program(command[0], url, token)):
                print(hint, file=sys.stderr)
            return status
        id = admin_client.call(url, "POST", "/lb/jobs", token, body)["id"]
    except admin_client.CommandError as error:
        if error.code is ErrorCode.COMMAND_NOT_EXECUTABLE:
            lines = (error.message, _explain_missing_program(command[0], url, token))
            raise _NotExecutableError("\n".join(filter(None, lines)), code=error.code) from None
        raise
    print(id)
    hint = cli_hint(f"jobs logs --follow {id}", admin_client.parse_service_name(url))
    print(f"to see its output, run: {hint}", file=sys.stderr)
    return 0


def _resolve_variables(assignments: tuple[str, ...]) -> dict[str, str]:
    variables = {}
    for assignment in assignments:
        name, equals, value = assignment.partition("=")
        if not equals and name not in os.environ:
            raise click.UsageError(
                f"--env: {mask_program(name)} is not set in this shell; export it, or write NAME=VALUE"
            )
        variables[name] = value if equals else os.environ[name]
    return variables


def _explain_missing_program(program: str, url: str, token: str | None) -> str:
    """Return a hint if `program` is really a whole command line or a process type, or else ""."""
    service = admin_client.parse_service_name(url)
    shell = cli_hint("run", service) + " -- sh -c 'COMMAND'"
    if is_assignment(program):
        return "to set a variable for one command, pass --env NAME=VALUE"
    if len(program.split()) > 1 or find_shell_operator(program):
        return (
            f"no shell runs the command, so all of its first argument was taken for a program; run: {shell}"
        )
    with suppress(admin_client.CommandError):  # The command has failed regardless.
        processes = admin_client.call(url, "GET", "/lb/processes", token)["processes"]
        if any(process["name"] == program for process in processes):
            return (
                f"{program} is a process type, not a program; take its command from the Procfile or the "
                f"configuration, and run: {shell}"
            )
    return ""


def _run_attached(url: str, token: str | None, body: dict[str, Any], tty: bool | None, no_input: bool) -> int:
    from loadbalancer.cli.client import run_client

    has_input = not no_input and run_client.has_input()
    terminal = has_input and run_client.has_terminal() if tty is None else tty
    try:
        job = run_client.run_attached(url, token, {**body, "input": has_input}, terminal=terminal)
    except run_client.AbortedError as error:
        return SIGNAL_STATUS_OFFSET + error.signum
    return _report_exit(job)


def _report_exit(job: job_output.JobJson) -> int:
    """Return the exit status for a finished job, and print its reason if the status does not tell it."""
    if job["exit_status"] is None or job["reason_code"] == "out_of_memory":
        print(f"the command {job['reason']}", file=sys.stderr)
    if job["exit_status"] is not None:
        return int(job["exit_status"])
    return TIMEOUT_STATUS if job["state"] == "timed-out" else 1


@click.group(short_help="List, read and stop one-off commands.")
def jobs() -> None:
    """Inspect the commands that `run`, cron and deployments have started."""


@jobs.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@add_service_options
def list_jobs(as_json: bool, url: str, token: str | None) -> None:
    """List the running and the most recent jobs."""
    from loadbalancer.cli.output import terminal

    message = admin_client.call(url, "GET", "/lb/jobs", token)
    if as_json:
        print(json.dumps(message))
        return
    rows: list[tuple[str, ...]] = [
        (job["id"], str(job["version"]), job["started"], job["state"], job["reason"] or "")
        for job in message["jobs"]
    ]
    terminal.print_table("jobs", ("id", "version", "started", "state", "reason"), rows)


@jobs.command("logs")
@click.argument("id")
@click.option("--follow", "-f", is_flag=True, help="Wait for the job to end, and exit with its status.")
@add_service_options
def job_logs(id: str, follow: bool, url: str, token: str | None) -> int:
    """Show the output of a job."""
    job = job_output.follow_job(url, token, id, wait=follow)
    return _report_exit(job) if follow else 0


@jobs.command("stop")
@click.argument("id")
@add_service_options
def stop_job(id: str, url: str, token: str | None) -> None:
    """Stop a job: SIGTERM, then SIGKILL after --stop-timeout."""
    job = admin_client.call(url, "DELETE", f"/lb/jobs/{job_output.quote_id(id)}", token)
    print(f"{job['id']} {job['reason']}")
