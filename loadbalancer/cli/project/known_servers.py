"""The servers that may get the admin token when a project's file names them.

The file may come from an untrusted repository, so the user accepts each address once.
"""

import hashlib
import os
import sys
from pathlib import Path

import click

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.address import redact_url
from loadbalancer.cli.errors import CommandError
from loadbalancer.util.private_files import write_atomically


def accept_server(server: str) -> None:
    record = _locate_record(server)
    try:
        if not record.exists():
            write_atomically(record, f"{redact_url(server)}\n".encode())
    except OSError as error:
        click.echo(f"warning: cannot record the server in {record.parent}: {error.strerror}", err=True)


def confirm_server(server: str) -> None:
    """Raise `CommandError` unless the user has accepted the server, or does so now on a terminal."""
    if os.path.exists(_locate_record(server)):
        return
    question = f"The project's file names the server {redact_url(server)}. Send it your admin token?"
    if not (sys.stdin.isatty() and click.confirm(question, err=True)):
        raise CommandError(
            f"the project's file names the server {redact_url(server)}, which you have not accepted, so the "
            "admin token was not sent; if you trust it, pass the value of `server` once as --url or LB_URL",
            code=ErrorCode.CONFIRMATION_REQUIRED,
        )
    accept_server(server)


def _locate_record(server: str) -> Path:
    return get_state_folder() / "known-servers" / hashlib.sha256(server.rstrip("/").encode()).hexdigest()[:32]
