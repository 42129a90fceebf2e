"""The credentials of the admin API, and what a client without them is told to do. No I/O."""

from collections.abc import Callable
from dataclasses import dataclass

from pydantic import SecretStr


@dataclass(slots=True)
class AdminAccess:
    """Who may use the admin API. All applications of a process share one, because the token can change.

    Args:
        token: The admin token, or None if only a Unix socket serves the admin API.
        metrics_token: The token that admits only `GET /lb/metrics`, or None.
        is_generated: Whether the user has given no token. Only then are there guests.
        file_command: The shell command that prints the file of a generated token, or "" if none was saved.
        has_admin_guests: Whether the option `admin-guests` is set.
        is_in_file: Returns whether that file still has the token. The user may have deleted it, and another
            load balancer of the fleet may then have saved a new one.
    """

    token: SecretStr | None = None
    metrics_token: SecretStr | None = None
    is_generated: bool = False
    file_command: str = ""
    has_admin_guests: bool = False
    is_in_file: Callable[[], bool] = lambda: True

    @property
    def token_command(self) -> str:
        """The shell command that prints a generated token, or "" if no file has it."""
        return self.file_command if self.is_in_file() else ""

    @property
    def advice(self) -> str:
        """How a user gets the token, without a final period. It ends with `token_command`, if any."""
        if not self.is_generated:
            return "The token is the admin-token or LB_ADMIN_TOKEN with which the load balancer has started"
        if command := self.token_command:
            return f"To print the token, run this where the load balancer runs: {command}"
        if self.file_command:
            return (
                "The token's file was deleted or replaced. "
                "Stop this load balancer and start it again, because hot-restart needs the token too"
            )
        return "The load balancer could not save a token, so restart it with admin-token or LB_ADMIN_TOKEN"
