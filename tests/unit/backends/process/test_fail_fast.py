"""A service that can never start ends the load balancer; one that may start later does not."""

import pytest

from loadbalancer.backends.process.fail_fast import StartupFailureDetector
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.fleet.rules.reason_codes import Reason

MISSING_MODULE_OUTPUT = "Traceback … | ModuleNotFoundError: No module named 'quart'"


def collect_fatal_reasons(*processes: tuple[int, str], running: int = 0) -> list[str]:
    """Return why the load balancer ends when processes end one after the other."""
    reasons: list[str] = []
    first = StartupFailureDetector(reasons.append)
    for number, (status, output) in enumerate(processes, 1):
        first.record_exit(status, output, are_others_running=len(processes) - number + running > 0)
    return reasons


@pytest.mark.parametrize(
    ("status", "output"),
    [
        (1, MISSING_MODULE_OUTPUT),
        (127, "sh: 1: nonsense: not found"),
        (1, "Error: Cannot find module '/app/server.js'"),
    ],
)
def test_missing_program_is_fatal(status: int, output: str) -> None:
    (reason,) = collect_fatal_reasons(*[(status, output)] * 3)
    assert describe_exit(status) in reason
    assert Reason.from_source(reason).output == output
    assert collect_fatal_reasons(*[(status, output)] * 2) == [], (
        "it may be a moment in which something is installed"
    )


@pytest.mark.parametrize("other", [(1, "connection to the database refused"), (-15, ""), (0, "")])
def test_other_failures_are_retried(other: tuple[int, str]) -> None:
    assert collect_fatal_reasons(other, *[(1, MISSING_MODULE_OUTPUT)] * 5) == []


def test_failures_are_not_fatal_while_other_replica_runs() -> None:
    assert collect_fatal_reasons(*[(1, MISSING_MODULE_OUTPUT)] * 5, running=1) == []
