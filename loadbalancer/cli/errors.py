"""The errors with which a command fails."""

import os
from collections.abc import Sequence

import click

from loadbalancer.api.error_codes import ErrorCode


class CommandError(click.ClickException):
    """A CLI command failed. The message is printed to standard error, and the exit status is 1.

    Args:
        message: The human-readable reason.
        code: The specific cause, or None for the default code of the class.
    """

    code = ErrorCode.COMMAND_FAILED

    def __init__(self, message: str, *, code: ErrorCode | None = None) -> None:
        super().__init__(message)
        if code is not None:
            self.code = code


class AdminUnavailableError(CommandError):
    """The load balancer did not respond. A retry may succeed."""

    code = ErrorCode.ADMIN_API_UNAVAILABLE


class PayloadTooLargeError(CommandError):
    """The load balancer, or a proxy in front of it, rejected the request body as too large."""


class UploadRejectedError(CommandError):
    """An upload was corrupted or incomplete on arrival."""

    code = ErrorCode.UPLOAD_CORRUPTED


class NotRunningError(AdminUnavailableError):
    """No process is listening at the address of the admin API."""

    code = ErrorCode.NOT_RUNNING


class ConnectionLostError(AdminUnavailableError):
    """A connection was established and then broke, so the request may have taken effect."""


class OperationInProgressError(CommandError):
    """Another deployment has to finish first."""


class DetachedError(CommandError):
    """The user interrupted the command, but the deployment continues."""

    code = ErrorCode.DEPLOYMENT_IN_PROGRESS


class OutageError(CommandError):
    """Every step of the command has succeeded, but a service does not serve.

    Args:
        services: The names of the services that do not serve.
    """

    code = ErrorCode.DEPLOYMENT_FAILED

    def __init__(self, message: str, services: Sequence[str]) -> None:
        super().__init__(message)
        self.services = services


class PreexistingOutageError(OutageError):
    """The command had nothing to change, and has failed only because a service does not serve."""


def raise_together(errors: Sequence[CommandError]) -> None:
    """Raise one error with the messages of all `errors` and the code of the first, unless there are none."""
    if len(errors) == 1:
        raise errors[0]
    if not errors:
        return

    message = "\n".join(map(str, errors))
    outages = [error for error in errors if isinstance(error, OutageError)]
    if len(outages) < len(errors):
        raise CommandError(message, code=errors[0].code)

    is_preexisting = all(isinstance(error, PreexistingOutageError) for error in outages)
    error_type = PreexistingOutageError if is_preexisting else OutageError
    raise error_type(message, [name for error in outages for name in error.services])


def require_unix(feature: str) -> None:
    """Raise `CommandError` on Windows, for a feature that needs a load balancer on this machine."""
    if not hasattr(os, "fork"):
        raise CommandError(f"{feature} is not supported on Windows; use WSL or Docker")
