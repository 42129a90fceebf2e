"""Cooperates with systemd when the load balancer runs in the unit that `loadbalancer unit` prints."""

import asyncio
import os
import socket
import subprocess
from contextlib import suppress

UNIT_VARIABLE = "LOADBALANCER_IN_SYSTEMD"
"""The unit sets this to 1. It promises that systemd restarts the load balancer, and spares its replicas."""

PRIVATE_VARIABLES = (UNIT_VARIABLE, "NOTIFY_SOCKET", "RUNTIME_DIRECTORY")
"""Replicas must not see these. PostgreSQL, for example, would report its own shutdown as that of the unit."""

STOP_TIMEOUT_SECONDS = 60
"""systemd kills a stopping load balancer from which it has heard nothing for this long."""

EXTEND_INTERVAL_SECONDS = 5.0


def is_in_unit() -> bool:
    return os.environ.get(UNIT_VARIABLE) == "1"


async def extend_stop_timeout(seconds: float) -> None:
    """Keep postponing systemd's SIGKILL, for at most `seconds` (sd_notify(3))."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address.startswith("@"):
        address = "\0" + address[1:]
    message = f"EXTEND_TIMEOUT_USEC={STOP_TIMEOUT_SECONDS * 1_000_000}".encode()
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while loop.time() < deadline:
        # If a message is lost, the next one is still in time.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as connection:
            connection.sendto(message, socket.MSG_DONTWAIT, address)
        await asyncio.sleep(EXTEND_INTERVAL_SECONDS)


def is_machine_stopping() -> bool:
    """Return whether systemd is shutting down or rebooting the machine. This blocks."""
    try:
        result = subprocess.run(["systemctl", "is-system-running"], capture_output=True, timeout=10)  # noqa: S607
    except (OSError, subprocess.TimeoutExpired):
        return False
    return result.stdout.strip() == b"stopping"
