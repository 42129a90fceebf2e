"""Refuses what a server cannot do, if its release is earlier than that of this command line.

Such a server reports a newer feature as a mistake of the user: an invalid parameter, or an unknown key. It
may also accept a request, and give it another meaning.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from loadbalancer.api.commands import Command
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.plan import ApplyResult, PlanNote
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError, EndpointNotFoundError
from loadbalancer.config.notices import AccessNotice, to_plan_note
from loadbalancer.config.raw_options import RawOptions
from loadbalancer.config.values.path_patterns import is_pattern


def require_release(client: AdminClient, needed: str, feature: str, alternative: str) -> None:
    """Raise `CommandError` unless the server runs the release `needed`, such as "1.3.0", or a later one.

    Args:
        feature: What an earlier release lacks.
        alternative: What the user can do instead of an upgrade.
    """
    try:
        release = client.for_service("").get_status().get("release", "")
    except EndpointNotFoundError:
        release = ""

    if _parse_release(release) < _parse_release(needed):
        raise CommandError(
            f"the load balancer is too old for {feature}, which needs release {needed}; upgrade the server, "
            f"or {alternative}",
            code=ErrorCode.UNSUPPORTED_BY_SERVER,
        )


def _parse_release(release: str) -> list[int]:
    """Return the numbers of a release, without the suffix of an untagged commit."""
    return [int(number) for number in re.findall(r"\d+", release)[:3]]


def check_values(client: AdminClient, tables: Iterable[Mapping[str, Any]]) -> None:
    """Raise `CommandError` for a value that the server would misread. `tables` has one for each service."""
    for table in tables:
        # Release 1.2.0 takes the prefix for a part of the path, so the file would not be kept.
        if any(str(entry).strip().startswith("file:") for entry in RawOptions(table).persist):
            require_release(client, "1.3.0", '"file:" in persist', "name the file's directory instead")
            return


def check_private_patterns(result: ApplyResult, tables: Iterable[Mapping[str, Any]]) -> Iterator[PlanNote]:
    """Yield a warning for each pattern in `private` that the server of `result` takes literally."""
    if result.get("has_private_patterns"):
        return

    for table in tables:
        for entry in filter(is_pattern, RawOptions(table).private):
            notice = AccessNotice(
                f"private: the load balancer is too old for patterns, so {entry} blocks only that literal "
                "path; upgrade the server, or list plain paths"
            )
            yield to_plan_note(notice)


def check_bare_rollback(client: AdminClient, *, has_failed_here: bool) -> None:
    """Raise `CommandError` if an earlier server would withdraw a good version in `up || rollback`.

    Up to release 1.2.0, a rollback after a failed change returns to the version before the one that serves.

    Args:
        has_failed_here: Whether the last command on this machine has failed, perhaps before it was sent.
    """
    latest = client.get_deployment()
    if latest["state"] in ("replacing", "baking", "rolling-back", "failed"):
        return  # The rollback aborts this deployment, or finishes undoing it.

    has_failed = latest["state"] == "rolled-back" and latest.get("cause", "manual") != "manual"
    if has_failed or has_failed_here:
        command = Command("rollback", ["N"], service=client.service)
        alternative = f"name the version that you want with `{command}`"
        require_release(client, "1.3.0", "a bare `rollback` after a failed change", alternative)


@contextmanager
def explain_missing_exec(client: AdminClient) -> Iterator[None]:
    """Raise a `CommandError` that asks for an upgrade, if the block fails because the server lacks `exec`."""
    try:
        yield
    except CommandError as error:
        # Release 1.1.0 has the endpoint, and rejects the field `replica` with the code of any invalid value.
        if isinstance(error, EndpointNotFoundError) or error.code is ErrorCode.INVALID_PARAMETER:
            require_release(client, "1.2.0", "`exec`", f"use `{Command('run', service=client.service)}`")
        raise


@contextmanager
def explain_newer_keys(tables: Iterable[Mapping[str, Any]], top_level: Iterable[str] = ()) -> Iterator[None]:
    """Raise a `CommandError` that asks for an upgrade, if the server rejects a key that this release knows.

    Args:
        tables: The options that the block sends, with one table for each service.
        top_level: The keys that it sends outside the table of a named service.
    """
    try:
        yield
    except CommandError as error:
        if error.code is not ErrorCode.UNKNOWN_OPTION or any(map(_has_unknown_key, tables)):
            raise
        if any(map(_needs_service_table, top_level)):
            raise

        # The server's guess at a typing error would only mislead.
        refusal = re.sub(r"; did you mean .*", "", error.message)
        raise CommandError(
            f"{refusal}\nthe load balancer is too old for that key; upgrade the server, or remove the key",
            code=ErrorCode.UNSUPPORTED_BY_SERVER,
        ) from None


def _needs_service_table(key: str) -> bool:
    """Return whether no release takes a key at the top level. Those up to 1.13.0 call it unknown there."""
    from loadbalancer.config.loader.sources import SERVICE_TABLE_KEYS
    from loadbalancer.config.settings import resolve_field

    return resolve_field(key) in SERVICE_TABLE_KEYS


def _has_unknown_key(table: Mapping[str, Any]) -> bool:
    # This loads every option, which a command that succeeds does not need.
    from loadbalancer.config.loader.project_tables import list_option_errors

    return any(error.code is ErrorCode.UNKNOWN_OPTION for error in list_option_errors(table, "the file"))
