"""Prints the output of jobs as it arrives, by polling `/lb/jobs`."""

import sys
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote

import click

from loadbalancer.cli.client import admin_client
from loadbalancer.util.printable import make_printable

POLL_INTERVAL_SECONDS = 0.25

PRE_DEPLOY_TITLES = {"build": "build command", "before": "--before command", "release": "release command"}
"""What the user is told for each kind of job that precedes a rollout."""

_PRE_DEPLOY_KEYS = {"build-command", "before", "release-command", "procfile"}

JobJson = dict[str, Any]


def fetch_job(url: str, token: str | None, id: str, offset: int) -> tuple[JobJson, list[str]]:
    """Return the state of a job, and its printable output from line `offset` on."""
    job = admin_client.call(url, "GET", f"/lb/jobs/{quote_id(id)}?offset={offset}", token)
    dropped = job["lines"] - offset - len(job["output"])
    gap = [f"({dropped} lines dropped)"] if dropped > 0 else []
    return job, [*gap, *map(make_printable, job["output"])]


def quote_id(id: str) -> str:
    """Return a job ID as a path segment."""
    return quote(id, safe="")


def follow_job(url: str, token: str | None, id: str, *, wait: bool = True) -> JobJson:
    """Print a job's output until it ends, or without `wait` its output so far. Return its last state."""
    offset = 0
    while True:
        job, lines = fetch_job(url, token, id, offset)
        offset = job["lines"]
        if lines:
            print("\n".join(lines), flush=True)
        if job["state"] != "running" or not wait:
            return job
        time.sleep(POLL_INTERVAL_SECONDS)


class PreDeployPrinter:
    """Prints the output of one service's pre-deploy commands to standard error, each line once.

    It ignores errors, because the state of the deployment reports them.
    """

    def __init__(self, url: str, token: str | None) -> None:
        self._url, self._token = url, token
        self._offsets: dict[str, int] = {}
        self._finished: set[str] = set()

    def print_jobs(self, ids: Iterable[str]) -> None:
        """Print the new output of these jobs."""
        service = admin_client.parse_service_name(self._url)
        for id in ids:
            if id in self._finished:
                continue
            try:
                job, lines = fetch_job(self._url, self._token, id, self._offsets.get(id, 0))
            except admin_client.CommandError:
                return
            if id not in self._offsets:
                title = f"running the {PRE_DEPLOY_TITLES[job['kind']]} in version {job['version']}"
                lines.insert(0, f"{service}: {title}" if service else title)
            if lines:
                print("\n".join(lines), file=sys.stderr, flush=True)
            self._offsets[id] = job["lines"]
            if job["state"] != "running":
                self._finished.add(id)

    def list_jobs(self) -> list[JobJson]:
        """Return the service's pre-deploy jobs, oldest first."""
        with suppress(admin_client.CommandError):
            jobs = admin_client.call(self._url, "GET", "/lb/jobs", self._token)["jobs"]
            return [job for job in jobs if job["kind"] in PRE_DEPLOY_TITLES]
        return []

    def skip_finished(self) -> None:
        """Never print the jobs that have already finished."""
        self._finished.update(job["id"] for job in self.list_jobs() if job["state"] != "running")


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
def print_in_background(printers: Collection[PreDeployPrinter]) -> Iterator[None]:
    """Print the output of the pre-deploy commands that run during the block.

    A new service has no deployment to follow: its commands run while the request that adds it is pending.
    """
    context, is_done = click.get_current_context(), threading.Event()

    def print_all() -> None:
        for printer in printers:
            printer.print_jobs(job["id"] for job in printer.list_jobs())

    def poll() -> None:
        with context.scope(cleanup=False):  # It holds `--insecure`.
            while not is_done.wait(POLL_INTERVAL_SECONDS):
                print_all()

    for printer in printers:
        printer.skip_finished()
    thread = threading.Thread(target=poll, daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
    thread.join()
    print_all()
