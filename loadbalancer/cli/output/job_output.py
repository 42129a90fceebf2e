"""Prints the output of jobs as it arrives, by polling `/lb/jobs`."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from loadbalancer.cli.client import waiting
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError
from loadbalancer.util.printable import make_printable

if TYPE_CHECKING:
    from loadbalancer.api.jobs import JobState

PRE_DEPLOY_TITLES = {"build": "build command", "before": "--before command", "release": "release command"}
"""What the user is told for each kind of job that precedes a rollout."""

_PRE_DEPLOY_KEYS = {"build-command", "before", "release-command", "procfile"}


def fetch_job(client: AdminClient, id: str, offset: int) -> tuple[JobState, list[str]]:
    """Return the state of a job, and its printable output from line `offset` on."""
    job = client.get_job(id, offset)
    dropped = job["lines"] - offset - len(job["output"])
    gap = [f"({dropped} lines dropped)"] if dropped > 0 else []
    return job, [*gap, *map(make_printable, job["output"])]


def follow_job(client: AdminClient, id: str, *, wait: bool = True) -> JobState:
    """Print a job's output until it ends, or without `wait` its output so far. Return its last state."""
    offset = 0
    for _ in waiting.poll():
        job, lines = fetch_job(client, id, offset)
        offset = job["lines"]
        if lines:
            print("\n".join(lines), flush=True)
        if job["state"] != "running" or not wait:
            break
    return job


class PreDeployPrinter:
    """Prints the output of one service's pre-deploy commands to standard error, each line once.

    It ignores errors, because the state of the deployment reports them. Each method takes the
    service's client, because two threads use a printer in turn, each with a connection of its own.
    """

    def __init__(self) -> None:
        self._offsets: dict[str, int] = {}
        self._finished: set[str] = set()

    def print_jobs(self, client: AdminClient, ids: Iterable[str]) -> None:
        """Print the new output of these jobs."""
        service = client.service
        for id in ids:
            if id in self._finished:
                continue
            try:
                job, lines = fetch_job(client, id, self._offsets.get(id, 0))
            except CommandError:
                return
            if id not in self._offsets:
                title = f"running the {PRE_DEPLOY_TITLES[job['kind']]} in version {job['version']}"
                lines.insert(0, f"{service}: {title}" if service else title)
            if lines:
                print("\n".join(lines), file=sys.stderr, flush=True)
            self._offsets[id] = job["lines"]
            if job["state"] != "running":
                self._finished.add(id)

    def list_jobs(self, client: AdminClient) -> list[JobState]:
        """Return the service's pre-deploy jobs, oldest first."""
        with suppress(CommandError):
            jobs = client.list_jobs()["jobs"]
            return [job for job in jobs if job["kind"] in PRE_DEPLOY_TITLES]
        return []

    def skip_finished(self, client: AdminClient) -> None:
        """Never print the jobs that have already finished."""
        self._finished.update(job["id"] for job in self.list_jobs(client) if job["state"] != "running")


def list_services_with_commands(table: Mapping[str, Any]) -> list[str]:
    """Return the names of the services for which a configuration file may define pre-deploy commands."""
    services = table.get("service")
    return [
        name
        for name, options in (services.items() if isinstance(services, dict) else ())
        if isinstance(options, dict)
        and _PRE_DEPLOY_KEYS & {key.replace("_", "-") for key in (*table, *options)}
    ]


@contextmanager
def print_in_background(client: AdminClient, printers: Mapping[str, PreDeployPrinter]) -> Iterator[None]:
    """Print the output of the pre-deploy commands that run during the block. `printers` is by service.

    A new service has no deployment to follow: its commands run while the request that adds it is pending.
    """
    is_done = threading.Event()

    def print_all(server: AdminClient) -> None:
        for name, printer in printers.items():
            service = server.for_service(name)
            printer.print_jobs(service, [job["id"] for job in printer.list_jobs(service)])

    def poll() -> None:
        with client.duplicate() as own_client:
            while not is_done.wait(waiting.POLL_INTERVAL_SECONDS):
                print_all(own_client)

    for name, printer in printers.items():
        printer.skip_finished(client.for_service(name))
    thread = threading.Thread(target=poll, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
    thread.join()
    print_all(client)
