"""Explains the refusals of a server whose release is earlier than that of this command line.

Such a server reports a newer feature as a mistake of the user: an invalid parameter, or an unknown key.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError, EndpointNotFoundError
from loadbalancer.cli.output.hints import format_command


@contextmanager
def explain_missing_exec(client: AdminClient) -> Iterator[None]:
    """Raise a `CommandError` that asks for an upgrade, if the block fails because the server lacks `exec`."""
    too_old = CommandError(
        "the load balancer is too old for `exec`; upgrade the server, or use "
        f"`{format_command('run', service=client.service)}`",
        code=ErrorCode.UNSUPPORTED_BY_SERVER,
    )
    try:
        yield
    except EndpointNotFoundError:
        raise too_old from None
    except CommandError as error:
        if error.code is not ErrorCode.INVALID_PARAMETER:
            raise

        # Release 1.1.0 has the endpoint, and rejects the field `replica` with the code of any invalid value.
        # The release that added `exec` also added `owners` to the list of services.
        if "owners" in client.for_service("").list_services():
            raise
        raise too_old from None


@contextmanager
def explain_newer_keys(tables: Iterable[Mapping[str, Any]]) -> Iterator[None]:
    """Raise a `CommandError` that asks for an upgrade, if the server rejects a key that this release knows.

    Args:
        tables: The options that the block sends, with one table for each service.
    """
    try:
        yield
    except CommandError as error:
        if error.code is not ErrorCode.UNKNOWN_OPTION or any(map(_has_unknown_key, tables)):
            raise

        # The server's guess at a typing error would only mislead.
        refusal = re.sub(r"; did you mean .*", "", error.message)
        raise CommandError(
            f"{refusal}\nthe load balancer is too old for that key; upgrade the server, or remove the key",
            code=ErrorCode.UNSUPPORTED_BY_SERVER,
        ) from None


def _has_unknown_key(table: Mapping[str, Any]) -> bool:
    # This loads every option, which a command that succeeds does not need.
    from loadbalancer.config.loader.project_tables import list_option_errors

    return any(error.code is ErrorCode.UNKNOWN_OPTION for error in list_option_errors(table, "the file"))
