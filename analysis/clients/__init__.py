"""Interactive clients for the sample services, one module each: `loadbalancer client NAME`."""

import sys
from importlib import import_module
from typing import Any

import click

CLIENTS = ("bookings", "likes", "ratings")
"""The sample services that have a client. Each has a module of the same name that defines `run_client(url)`.
"""


def run_client(name: str, url: str, *, user: str | None = None, **session_options: Any) -> bool:
    """Run the client for one of `CLIENTS` against the load balancer at `url` until the user exits.

    Only `ratings` takes a `user`. The other options are those of `InteractiveSession`.

    Returns:
        Whether all commands have succeeded.
    """
    arguments = (url,) if user is None else (url, user)
    return bool(import_module(f"analysis.clients.{name}").run_client(*arguments, **session_options))


def check_user(service: str, user: str | None) -> None:
    """Raise `click.UsageError` if the client of `service` cannot act as `user`."""
    if user is None:
        return

    if service != "ratings":
        raise click.UsageError(f"{service} has no users; leave out --user")
    if not user.strip():
        raise click.UsageError("--user is empty; give a name or a number, as in --user 42")


@click.command("client")
@click.argument("name", type=click.Choice(CLIENTS))
@click.option("--url", default="http://127.0.0.1:5000", show_default=True, help="URL of the load balancer.")
@click.option("--user", help="Act as this user of ratings, so that commands name no user.")
@click.option("--verbose", is_flag=True, help="Show which replica responded, even without a terminal.")
def client(name: str, url: str, user: str | None, verbose: bool) -> None:
    """Start an interactive client for the sample service NAME."""
    check_user(name, user)
    has_succeeded = run_client(name, url, user=user, is_verbose=verbose or sys.stdout.isatty())

    # A user at a terminal has seen each error, but a script's caller has only the exit status.
    if not has_succeeded and not sys.stdin.isatty():
        sys.exit(1)
