"""Makes `status` agree with `up` about whether a service serves.

The server's report knows only about replicas and past requests. A page may respond with 500 although nobody
has visited it yet, and the proxy of a Compose project may have exited. So `status` collects the same evidence
as `up`, without waiting for anything to start, and lets `find_outage` decide.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from loadbalancer.api.defaults import DEFAULT_SERVICE
from loadbalancer.api.problems import Problem
from loadbalancer.cli.client.admin_client import AdminClient
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.follow.outcome import SUSPENDED_STATES
from loadbalancer.cli.follow.proxies import find_proxy_failure
from loadbalancer.cli.follow.status_render import list_selected
from loadbalancer.cli.follow.verdict import (
    Observation,
    find_outage,
    has_pages_to_check,
    is_starting,
    select_problems,
)
from loadbalancer.cli.output.problems import read_status_problem
from loadbalancer.util.clock_and_random import precise_time

if TYPE_CHECKING:
    from loadbalancer.api.deployments import PageCheckSchema
    from loadbalancer.api.status import ServiceSummary, Severity, StatusProblem, StatusReport

CHECK_INTERVAL_SECONDS = 10.0
"""The live view redraws every second, which would flood the application's log with page checks."""

CHECK_BUDGET_SECONDS = 5.0
"""No further service is asked after this time, because each page that hangs takes as long."""

_IDLE_STATES = ("starting", "busy", *SUSPENDED_STATES)
"""These states are no failure, but no replica takes a new request while they last."""


class StatusJudge:
    """Corrects the reports of one `status` command.

    Args:
        is_service_named: Whether the command shows only the service that a report addresses.
        is_project: Whether a report has only the services of one project.
    """

    def __init__(self, client: AdminClient, *, is_service_named: bool, is_project: bool) -> None:
        self._client = client
        self._is_service_named = is_service_named
        self._is_project = is_project
        self._next_check_at = 0.0
        self._proxy_failure = ""
        self._pages: dict[tuple[str, int], Sequence[PageCheckSchema]] = {}

    def judge(self, report: StatusReport) -> None:
        """Add the outages that the server cannot see to `report`, and rewrite its first line to match."""
        rows = list_selected(report) if self._is_service_named else report["services"]
        if precise_time() >= self._next_check_at:
            self._check(rows)

        not_serving = []
        is_corrected = False
        for row in rows:
            pages = self._pages.get((row["service"], row["version"]), ())
            problems = select_problems(report, row["service"])
            observation = Observation(row, problems, pages, self._proxy_failure)
            web_outage = _find_present_outage(_without_workers(observation))
            outage = web_outage or _find_present_outage(observation)

            # The server goes by the failed requests of the last minute, and `up` by a page that works now.
            was_serving = row["level"] != "bad" and row["state"] not in _IDLE_STATES
            has_recovered = row["state"] == "failing" and observation.has_working_page
            is_serving = (was_serving or has_recovered) and not web_outage

            is_corrected |= is_serving != was_serving
            if not is_serving:
                not_serving.append(row["service"])
            if outage and (was_serving or outage == self._proxy_failure):
                _add_outage(report, row, outage)

            for page in pages:
                if is_serving and page["outcome"] == "warning":
                    is_corrected |= report["level"] == "good"
                    _add_warning(report, row, page["message"])

        # The server's line counts the services of other projects too.
        if is_corrected or (self._is_project and len(rows) > 1):
            report["verdict"] = _summarize(len(rows), not_serving, needs_attention=report["level"] != "good")
            report["verdict_commands"] = []

    def _check(self, rows: Sequence[ServiceSummary]) -> None:
        # `status` is needed most when things are broken, so a check that fails must not end it.
        self._proxy_failure = ""
        with suppress(CommandError):
            self._proxy_failure = find_proxy_failure(self._client.address, timeout=0)

        self._pages = {}
        deadline = precise_time() + CHECK_BUDGET_SECONDS
        for row in filter(has_pages_to_check, rows):
            if precise_time() >= deadline:
                break
            with suppress(CommandError):
                checks = self._client.for_service(row["service"]).check_pages()["checks"]
                self._pages[row["service"], row["version"]] = checks

        self._next_check_at = precise_time() + CHECK_INTERVAL_SECONDS


def _without_workers(observation: Observation) -> Observation:
    """Return what concerns visitors. A worker that is down is a severe problem, but they are still served."""
    row = observation.row.copy()
    if row["has_web"]:
        row["workers"] = []
    return replace(observation, row=row)


def _find_present_outage(observation: Observation) -> str:
    """Return the result of `find_outage`, except for what `up` would first wait for."""
    certificate = observation.row["certificate"]
    is_ordering = certificate is not None and certificate["state"] == "ordering"
    if is_ordering or is_starting(observation.row, observation.problems):
        return observation.proxy_failure
    return find_outage(observation, counts_last_minute=not observation.has_working_page)


def _add_outage(report: StatusReport, row: ServiceSummary, outage: str) -> None:
    report["level"] = row["level"] = "bad"

    # A worker that is down has its own problem already, which only needs to count as an outage.
    for problem in select_problems(report, row["service"]):
        if read_status_problem(problem) == outage:
            problem["level"] = "bad"
            return

    if row["state"] not in _IDLE_STATES and row["state"] != "down":
        row["state"] = "failing"

    report["problems"].insert(0, _make_problem(row, "bad", "does not serve", outage))


def _add_warning(report: StatusReport, row: ServiceSummary, trouble: str) -> None:
    if report["level"] == "good":
        report["level"] = "warn"
    if row["level"] == "good":
        row["level"] = "warn"
    report["problems"].append(_make_problem(row, "warn", "has a page that is slow or fails", trouble))


def _make_problem(row: ServiceSummary, level: Severity, predicate: str, trouble: str) -> StatusProblem:
    subject = "the service" if row["service"] == DEFAULT_SERVICE else row["service"]
    return {
        "level": level,
        "title": f"{subject} {predicate}",
        "trouble": trouble,
        "remedy": "",
        "commands": [],
        "output": "",
        "problem": Problem(trouble).as_dict(),
        "services": [row["service"]],
        "logs": None,
        "replica": None,
        "deployment": None,
        "warning": "",
    }


def _summarize(count: int, not_serving: Sequence[str], *, needs_attention: bool) -> str:
    suffix = ", but something needs attention" if needs_attention else ""
    if count == 1:
        return "Not serving" if not_serving else f"Serving{suffix}"
    if not not_serving:
        return f"All {count} services are serving{suffix}"

    verb = "is" if len(not_serving) == 1 else "are"
    return f"{len(not_serving)} of {count} services {verb} not serving: {', '.join(not_serving)}"
