"""The steps of `up`: plan, build, upload, deploy, and check that the services serve."""

import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import quote

from loadbalancer.cli.client import admin_client
from loadbalancer.cli.client.admin_client import CommandError
from loadbalancer.cli.client.resumable_transfer import MAX_UPLOAD_ATTEMPTS
from loadbalancer.cli.output import job_output
from loadbalancer.cli.output.change_progress import follow_changes, format_change
from loadbalancer.cli.output.deploy_progress import POLL_INTERVAL_SECONDS
from loadbalancer.cli.project.code import Code, ImageCode
from loadbalancer.cli.project.file import ServiceTable
from loadbalancer.error_codes import ErrorCode
from loadbalancer.errors import BadRequestError
from loadbalancer.util.clock_and_random import precise_time

START_TIMEOUT_SECONDS = 120.0
"""How long `up` waits for replicas that are starting although no deployment runs, as after a reboot."""

_SUSPENDED_STATES = {"paused": "is paused", "maintenance": "is in maintenance", "stopped": "is scaled to 0"}
"""States that an operator has chosen. They are no failure, because a script may run `up` while they last."""


class ProjectDeployment:
    """One run of `up`.

    Args:
        services: The services to deploy.
        names: All services in the project's file.
    """

    def __init__(
        self,
        project: str,
        services: Sequence[ServiceTable],
        names: Sequence[str],
        url: str,
        token: str | None,
    ) -> None:
        self._path = f"/lb/projects/{quote(project, safe='')}"
        self._services = services
        self._names = names
        self._url = url
        self._token = token

    def print_plan(self, *, builds: bool) -> None:
        """Have the server check the file, and print what would change. Only a build tells whether an image
        has changed.
        """
        plan = self._send(check=True)
        images = {
            service.name: service.code for service in self._services if isinstance(service.code, ImageCode)
        }
        if builds and images:
            for service in self._services:
                if service.name in images:
                    with service.reading("build"):
                        images[service.name].build(self._get_url(service), plan["platform"])
            plan = self._send(check=True)
        for change in plan["changes"]:
            name, _, keys = format_change(change).partition(": ")
            if name in images and not builds:
                keys = ", ".join(
                    "code (if the build differs)" if key == "code" else key for key in keys.split(", ")
                )
            print(f"{name}: {keys}", flush=True)
        if not plan["changes"]:
            print("nothing changes", flush=True)
        for note in plan["notes"]:
            print(f"note: {note}", file=sys.stderr)
        print_dropped(plan["dropped"])

    def run(self) -> None:
        """Upload what the server lacks, and deploy it.

        Raises:
            CommandError: A service does not serve as its table describes it.
        """
        printers = {
            service.name: job_output.PreDeployPrinter(self._get_url(service), self._token)
            for service in self._services
        }
        # The server asks again if a rollback has meanwhile replaced code that it had.
        for _ in range(MAX_UPLOAD_ATTEMPTS + 1):
            with job_output.print_in_background(printers.values()):
                applied = self._send(check=False)
            if not applied["uploads"]:
                break
            for service in self._services:
                if service.code is not None and service.name in applied["uploads"]:
                    self._upload(service, service.code)
        else:
            raise CommandError("the server keeps losing the uploaded code; check its log")
        failures = follow_changes(applied, self._url, self._token, printers)
        if not failures:
            changed = {change.partition(":")[0] for change in applied["changes"]}
            for service in self._services:
                if reason := self._check_serving(service, is_changed=service.name in changed):
                    failures.append(f"{service.name}: does not serve: {reason}")
        if failures:
            raise CommandError("\n".join(failures), code=ErrorCode.DEPLOYMENT_FAILED)

    def _get_url(self, service: ServiceTable) -> str:
        return admin_client.build_service_url(self._url, service.name)

    def _send(self, *, check: bool) -> Any:
        request = {
            "file": self._services[0].file.name,
            "services": {service.name: service.to_request() for service in self._services},
            "names": self._names,
        }
        path = f"{self._path}?check=true" if check else self._path
        return call_project(self._url, "PUT", path, self._token, request)

    def _upload(self, service: ServiceTable, code: Code) -> None:
        print(f"{service.name}: uploading the code", file=sys.stderr, flush=True)
        try:
            code.upload(self._get_url(service), self._token)
        except (BadRequestError, CommandError) as error:
            message = f"{service.name}: the upload failed, and nothing was deployed: {error}"
            raise CommandError(message, code=error.code) from None

    def _check_serving(self, service: ServiceTable, *, is_changed: bool) -> str:
        """Print how a service serves, or return why it does not. Its change may be done long since."""
        deadline = precise_time() + START_TIMEOUT_SECONDS
        while True:
            status = admin_client.call_across_restart(self._url, "GET", "/lb/status", self._token)
            row = next((row for row in status["services"] if row["service"] == service.name), None)
            if row is None:
                return "another command has removed it"
            problems = [
                problem["trouble"] for problem in status["problems"] if service.name in problem["services"]
            ]
            lacks_workers = any(worker["desired"] and not worker["up"] for worker in row["workers"])
            is_starting = row["state"] == "starting" or (lacks_workers and not problems)
            if not is_starting or precise_time() > deadline:
                break
            time.sleep(POLL_INTERVAL_SECONDS)
        if lacks_workers or _is_outage(row, is_changed=is_changed):
            return problems[0] if problems else "it is still starting"
        print(f"{service.name}: version {row['version']} {_describe_state(row)}", flush=True)
        for problem in problems:
            print(f"warning: {service.name}: {problem}", file=sys.stderr)
        return ""


def _is_outage(row: Mapping[str, Any], *, is_changed: bool) -> bool:
    """Return whether a service's row of `/lb/status` says that its clients get no good responses."""
    if row["state"] != "failing":
        return row["state"] in ("down", "starting")
    is_untrusted = row["certificate"] is not None and row["certificate"]["state"] in ("expired", "missing")
    # The failed requests are those of the last minute, so they may be what the change has just fixed.
    return is_untrusted or not is_changed


def _describe_state(row: Mapping[str, Any]) -> str:
    if row["state"] in _SUSPENDED_STATES:
        return _SUSPENDED_STATES[row["state"]]
    if row["addresses"] == ["*"]:
        return "is serving"  # The service takes every host, so it has no address of its own to print.
    return f"is serving at {', '.join(row['addresses'])}" if row["addresses"] else "is running"


def call_project(url: str, method: str, path: str, token: str | None, request: Any = None) -> Any:
    """Call an endpoint below `/lb/projects`, and say in an error that it comes from the server."""
    try:
        return admin_client.call_across_restart(url, method, path, token, request)
    except admin_client.EndpointNotFoundError:
        raise CommandError(
            "the load balancer is too old for projects; upgrade it", code=ErrorCode.UNSUPPORTED_BY_SERVER
        ) from None
    except admin_client.AdminUnavailableError:
        raise
    except CommandError as error:
        if error.code in (ErrorCode.INTERNAL_ERROR, ErrorCode.UNEXPECTED_RESPONSE):
            raise  # The request may have taken effect.
        reason = error.message.removeprefix("<Error> ")
        raise CommandError(
            f"the server has refused, and nothing changed: {reason}", code=error.code
        ) from None


def print_dropped(names: Iterable[str]) -> None:
    for name in names:
        print(
            f"{name}: is no longer in the file; to remove it, run: loadbalancer down {name}", file=sys.stderr
        )
