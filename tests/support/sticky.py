"""Options and headers for sticky sessions."""

from loadbalancer.proxy.dispatch.sticky import compute_cookie_value
from tests.support.harness import replica_command

OPTIONS = (
    "--command",
    replica_command("sessions"),
    "--sticky",
    "seat",
    "--private",
    "/cluster",
    "--queue-size",
    "8",
    "--eject-after",
    "0",
)


def make_sticky_headers(name: str, *more: str) -> dict[str, str]:
    return {"Cookie": "; ".join((*more, f"seat={compute_cookie_value(name).decode()}"))}
