"""The `hot-restart` command."""

import click

from loadbalancer.cli.client import admin_client
from loadbalancer.cli.commands.connection_options import add_connection_options
from loadbalancer.error_codes import ErrorCode


@click.command("hot-restart", short_help="Replace the load balancer with the installed one.")
@click.option(
    "--wait",
    type=click.FloatRange(0, 86400),
    help="Seconds to wait for a deployment or another change to end; default: 300.",
)
@add_connection_options
def hot_restart(wait: float | None, url: str, token: str | None) -> None:
    """Replace the running load balancer with the program that is installed on its machine, and reread all
    options. No connection is refused, and replicas and jobs keep running. SIGUSR2 does the same.

    If the new program cannot start, the old one keeps serving, and the exit status is 1.
    """
    try:
        # A retry would restart twice, because no idempotency key outlives the process.
        result = admin_client.call(
            url, "POST", "/lb/hot-restart", token, {} if wait is None else {"wait": wait}
        )
    except admin_client.EndpointNotFoundError:
        raise admin_client.CommandError(
            "the running load balancer is too old for a hot restart; restart it normally this once",
            code=ErrorCode.HOT_RESTART_FAILED,
        ) from None
    print(f"process {result['pid']} serves now, with version {result['release']}")
