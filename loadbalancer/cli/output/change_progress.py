"""Prints what a configuration changes, and follows those changes until they are done or have failed."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from loadbalancer.advice import format_keys
from loadbalancer.cli.client import admin_client
from loadbalancer.cli.commands.deploy import DetachedError, wait_for_deployment
from loadbalancer.cli.output import job_output
from loadbalancer.error_codes import ErrorCode


def format_change(change: str) -> str:
    """Format one line of `ApplyResult.changes` for display, replacing `comes` with "added" and `goes` with
    "removed".

    The API keeps the old words, because existing clients depend on them.
    """
    service, separator, details = change.partition(": ")
    labels = {"comes": "added", "goes": "removed"}
    return service + separator + format_keys(labels.get(item, item) for item in details.split(", "))


def follow_changes(
    applied: Mapping[str, Any],
    url: str,
    token: str | None,
    printers: Mapping[str, job_output.PreDeployPrinter],
) -> list[str]:
    """Follow each change that the response `applied` leaves running, and return all failures."""
    failures = list(applied["failures"])
    running = applied.get("running", {})
    for service in dict.fromkeys((*applied["deploying"], *running)):
        service_url = admin_client.build_service_url(url, service)
        follower = _ChangeFollower(service_url, token, printers.get(service))
        try:
            if service in applied["deploying"]:
                follower.follow_deployment(applied.get("deployments", {}).get(service))
            if service in running:  # An earlier release reports only the deployment.
                follower.follow_change(running[service])
            follower.check_deployment()
        except admin_client.CommandError as error:
            failures.append(f"{service}: {error}")
            if isinstance(error, DetachedError):
                break
    return failures


class _ChangeFollower:
    """Follows one service's change, which gets a second deployment if a restart interrupts the first."""

    def __init__(self, url: str, token: str | None, printer: job_output.PreDeployPrinter | None) -> None:
        self._url = url
        self._token = token
        self._printer = printer
        self._deployment: int | None = None
        self._deployment_error: admin_client.CommandError | None = None

    def follow_deployment(self, id: int | None) -> None:
        self._deployment = id
        self._deployment_error = None
        initial = self._get("/lb/deploy" if id is None else f"/lb/deploy?id={id}")
        try:
            wait_for_deployment(initial, self._url, self._token, "done", self._printer)
        except admin_client.CommandError as error:
            if error.code is not ErrorCode.DEPLOYMENT_FAILED:
                raise
            self._deployment_error = error

    def follow_change(self, id: int) -> None:
        from loadbalancer.cli.output.deploy_progress import POLL_INTERVAL_SECONDS

        try:
            while True:
                change = self._get(f"/lb/change?id={id}")
                if self._deployment_error and change["deployment"] not in (None, self._deployment):
                    self.follow_deployment(change["deployment"])
                elif change["stage"] == "running":
                    time.sleep(POLL_INTERVAL_SECONDS)
                else:
                    break
        except KeyboardInterrupt:
            raise DetachedError("the change continues; to follow it, run the command again") from None
        if change["stage"] == "failed" and change["deployment"]:
            self.check_deployment()  # Its message has the details.
        if change["stage"] != "done":
            raise admin_client.CommandError(change["reason"], code=ErrorCode.DEPLOYMENT_FAILED)

    def check_deployment(self) -> None:
        """Raise the error of the last deployment, which a user can reverse after the change is done."""
        if self._deployment_error is not None:
            raise self._deployment_error

    def _get(self, path: str) -> Any:
        from loadbalancer.cli.output.deploy_progress import poll_with_retry

        def poll() -> Any:
            return admin_client.call(self._url, "GET", path, self._token)

        return poll_with_retry(
            poll, admin_client.AdminUnavailableError, admin_client.OperationInProgressError
        )
