"""The credentials of the admin API, and what a client without them is told to do. No I/O."""

from dataclasses import dataclass

from pydantic import SecretStr


@dataclass(slots=True)
class AdminAccess:
    """Who may use the admin API. All applications of a process share one, because the token can change.

    Args:
        token: The admin token, or None if only a Unix socket serves the admin API.
        metrics_token: The token that admits only `GET /lb/metrics`, or None.
        is_generated: Whether the user has given no token. Only then are there guests.
        token_command: The shell command that prints a generated token, or "" if no file has it.
        admits_to_applications: The value of `admin-guests`.
    """

    token: SecretStr | None = None
    metrics_token: SecretStr | None = None
    is_generated: bool = False
    token_command: str = ""
    admits_to_applications: bool = False

    @property
    def advice(self) -> str:
        """How a user gets the token, as a clause. It ends with `token_command`, if there is one."""
        if not self.is_generated:
            return "it is the value of admin-token or LB_ADMIN_TOKEN with which the load balancer has started"
        if self.token_command:
            return f"to print it, run this where the load balancer runs: {self.token_command}"
        return "the load balancer could not save one, so restart it with admin-token or LB_ADMIN_TOKEN"
