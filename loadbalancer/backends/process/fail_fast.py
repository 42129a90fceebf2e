"""Shuts the load balancer down if its first replicas fail in a way that retrying cannot fix.

An unreachable database may recover, but a missing program or module stays missing. Process replicas stop with
the load balancer anyway, so exiting loses nothing and shows the reason to the user who ran the command.
"""

import re
from collections.abc import Callable

from loadbalancer.fleet.rules.exit_reasons import append_log_tail, describe_exit

MAX_STARTUP_FAILURES = 3

_NOT_EXECUTABLE_CODES = (126, 127)
"""The exit codes of a shell for a program that is not executable or not found."""

_MISSING_MODULE_PATTERN = re.compile(r"No module named|Cannot find module|Could not import", re.IGNORECASE)
"""Matches the missing-module errors of Python, Node and Python application servers."""


class StartupFailureDetector:
    """Detects that every replica process so far has exited because of a missing program or module.

    Args:
        shut_down: Shuts the load balancer down with a reason.
    """

    def __init__(self, shut_down: Callable[[str], None]) -> None:
        self._shut_down = shut_down
        self._failure_count = 0
        self._may_succeed = False

    def record_exit(self, status: int, log_tail: str, *, are_others_running: bool) -> None:
        """Record the exit of a replica process, and shut the load balancer down if no replica can ever start.

        That is assumed once at least `MAX_STARTUP_FAILURES` processes have exited, all because of a missing
        program or module, and no other is running.

        Args:
            status: The exit status, or the negated signal number.
            are_others_running: Whether another process of the fleet is running.
        """
        if status not in _NOT_EXECUTABLE_CODES and not (
            status > 0 and _MISSING_MODULE_PATTERN.search(log_tail)
        ):
            self._may_succeed = True
        self._failure_count += 1
        if self._failure_count >= MAX_STARTUP_FAILURES and not are_others_running and not self._may_succeed:
            self._shut_down(f"no replica can start: {append_log_tail(describe_exit(status), log_tail)}")
