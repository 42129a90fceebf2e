"""Sends commands to `agent`, which runs inside a load balancer."""

import socket
from pathlib import Path

RESPONSE_TIMEOUT = 20.0
"""Seconds after which a request without an answer hangs."""


def send_command(folder: Path, pid: int, command: str) -> list[str]:
    """Send a command to the agent in a process, and return the lines of its answer."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(RESPONSE_TIMEOUT)
        connection.connect(str(folder / str(pid)))
        connection.sendall(command.encode())
        return connection.recv(1 << 16).decode().splitlines()
