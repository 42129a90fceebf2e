"""Prints what a configuration changes, and follows those changes until they are done or have failed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from loadbalancer.advice import format_keys
from loadbalancer.cli.client import waiting
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError, DetachedError
from loadbalancer.cli.output import job_output
from loadbalancer.cli.output.deploy_progress import wait_for_deployment
from loadbalancer.error_codes import ErrorCode

if TYPE_CHECKING:
    from loadbalancer.api.plan import ApplyResult, ServiceChange


_ACTION_LABELS = {"add": ["added"], "update": [], "remove": ["removed"]}


def describe_change(change: ServiceChange, keys: Sequence[str]) -> str:
    """Return the line for one change of a plan. `keys` are the keys or fields to name."""
    return f"{change['service']}: {format_keys([*keys, *_ACTION_LABELS[change['action']]])}"


def follow_changes(
    applied: ApplyResult,
    client: AdminClient,
    printers: Mapping[str, job_output.PreDeployPrinter],
) -> list[str]:
    """Follow each change that the response `applied` leaves running, and return all failures."""
    failures = list(applied["failures"])
    running = applied.get("running", {})
    for service in dict.fromkeys((*applied["deploying"], *running)):
        follower = _ChangeFollower(client.for_service(service), printers.get(service))
        try:
            if service in applied["deploying"]:
                follower.follow_deployment(applied.get("deployments", {}).get(service))
            if service in running:  # An earlier release reports only the deployment.
                follower.follow_change(running[service])
            follower.check_deployment()
        except CommandError as error:
            failures.append(f"{service}: {error}")
            if isinstance(error, DetachedError):
                break
    return failures


class _ChangeFollower:
    """Follows one service's change, which gets a second deployment if a restart interrupts the first."""

    def __init__(self, client: AdminClient, printer: job_output.PreDeployPrinter | None) -> None:
        self._client = client
        self._printer = printer
        self._deployment: int | None = None
        self._deployment_error: CommandError | None = None

    def follow_deployment(self, id: int | None) -> None:
        self._deployment = id
        self._deployment_error = None
        initial = self._client.get_deployment(id, retry_if=waiting.is_restarting)
        try:
            wait_for_deployment(initial, self._client, "done", self._printer)
        except CommandError as error:
            if error.code is not ErrorCode.DEPLOYMENT_FAILED:
                raise
            self._deployment_error = error

    def follow_change(self, id: int) -> None:
        try:
            for _ in waiting.poll():
                change = self._client.get_change(id)
                if self._deployment_error and change["deployment"] not in (None, self._deployment):
                    self.follow_deployment(change["deployment"])
                elif change["stage"] != "running":
                    break
        except KeyboardInterrupt:
            raise DetachedError("the change continues; to follow it, run the command again") from None
        if change["stage"] == "failed" and change["deployment"]:
            self.check_deployment()  # Its message has the details.
        if change["stage"] != "done":
            raise CommandError(change["reason"] or change["stage"], code=ErrorCode.DEPLOYMENT_FAILED)

    def check_deployment(self) -> None:
        """Raise the error of the last deployment, which a user can reverse after the change is done."""
        if self._deployment_error is not None:
            raise self._deployment_error
