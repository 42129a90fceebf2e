"""Ends `setup` and `hot-restart` with the problems that `status` has for the whole server."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.client import waiting
from loadbalancer.cli.follow.status_render import list_summary_lines

if TYPE_CHECKING:
    from loadbalancer.api.status import StatusReport

POLL_INTERVAL_SECONDS = 1.0


def wait_until_settled(fetch_status: Callable[[], StatusReport], timeout: float) -> StatusReport:
    """Return the first status without the passing trouble of a start, or the last one before the timeout."""
    for _ in waiting.poll(timeout, POLL_INTERVAL_SECONDS):
        status = fetch_status()
        is_upgrading = any(problem.get("code") == ErrorCode.UPGRADE_PENDING for problem in status["problems"])
        if not (is_upgrading or any(row["state"] in ("starting", "down") for row in status["services"])):
            break
    return status


def print_server_problems(status: StatusReport) -> None:
    """Print the problems that need attention as `status` does, or nothing if there are none."""
    shown = status.copy()
    shown["problems"] = [problem for problem in status["problems"] if problem["level"] != "good"]
    if shown["problems"]:
        sys.stdout.flush()
        print("", *list_summary_lines(shown), sep="\n", file=sys.stderr, flush=True)


def has_ineffective_config(status: StatusReport) -> bool:
    """Return whether an edit or an access control in the server's own file or options is not in effect."""
    return any(problem.get("code") == ErrorCode.INVALID_OPTION for problem in status["problems"])
