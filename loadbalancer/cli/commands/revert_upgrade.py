"""The `revert-upgrade` command."""

import click

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.commands.connection_options import add_connection_options
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.output.plan_notes import has_terminal

_QUESTION = (
    "This undoes every change to the services' settings since the upgrade, also to their access. Continue?"
)


@click.command("revert-upgrade", short_help="Prepare the return to the release before 2.0.")
@click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation.")
@add_connection_options
def revert_upgrade(yes: bool, client: AdminClient) -> None:
    """Put back the state that the load balancer had before its upgrade to 2.0, so that the earlier release
    can start again. The data of your applications stays as it is.

    The load balancer keeps serving, but refuses changes until you replace it with that release. Each service
    must run the version that it had at the upgrade.
    """
    if not (yes or (has_terminal() and click.confirm(_QUESTION, err=True))):
        raise CommandError(
            "nothing was changed; to undo every change to the services since the upgrade, pass --yes",
            code=ErrorCode.CONFIRMATION_REQUIRED,
        )
    print(client.revert_upgrade())
