"""Allocates ports for process replicas.

A replica may take seconds to bind its port. The port is reserved meanwhile, because if another load balancer
on the machine chose it, one fleet's replica would respond to the other fleet's heartbeats.
"""

import random
import socket
import sys
from errno import EADDRNOTAVAIL
from itertools import chain

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import BackendError, is_resource_exhaustion
from loadbalancer.net.hostnames import LOOPBACK, LOOPBACK_V6

PORT_RANGE = range(20_000, 30_000)
"""Replica ports. The range is below the ephemeral port ranges of Linux and macOS."""


class PortAllocator:
    """Allocates and reserves the replica ports of one load balancer."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.reserved: dict[int, socket.socket] = {}
        """For each allocated port, the Unix socket that keeps other load balancers from choosing it. See
        `_reserve_port`.
        """

    def allocate(self) -> int:
        """Choose a free port and reserve it until `release` is called.

        Raises:
            BackendError: No port is free.
            OSError: The load balancer has run out of file descriptors.
        """
        first = self._rng.randrange(len(PORT_RANGE))
        for port in chain(PORT_RANGE[first:], PORT_RANGE[:first]):
            if (
                port not in self.reserved
                and _is_free(port)
                and (reservation := _reserve_port(port)) is not None
            ):
                self.reserved[port] = reservation
                return port
        raise BackendError(
            f"no free port for a replica from {PORT_RANGE.start} to {PORT_RANGE.stop - 1}",
            code=ErrorCode.NO_FREE_PORT,
        )

    def reserve(self, port: int) -> None:
        """Reserve the port of an adopted replica, unless it is reserved already."""
        if (reservation := _reserve_port(port)) is not None:
            self.reserved[port] = reservation

    def release(self, port: int) -> None:
        if (reservation := self.reserved.pop(port, None)) is not None:
            reservation.close()


def _reserve_port(port: int) -> socket.socket | None:
    """Reserve a port against the other load balancers on this machine. Return the socket that holds the
    reservation, or None if the port is already reserved.

    The reservation is an abstract Unix socket name, which the kernel releases even if the load balancer
    crashes. Only Linux has such names. The TCP port itself stays unbound, because some replicas could not
    bind it otherwise.
    """
    reservation = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    if sys.platform == "linux":
        try:
            reservation.bind(f"\0loadbalancer-port-{port}")
        except OSError:
            reservation.close()
            return None
    return reservation


def _is_free(port: int) -> bool:
    if not _can_bind(socket.AF_INET, LOOPBACK, port):
        return False
    # If even port 0 cannot be bound, the machine has no IPv6, so there is no conflict.
    return _can_bind(socket.AF_INET6, LOOPBACK_V6, port) or not _can_bind(socket.AF_INET6, LOOPBACK_V6, 0)


def _can_bind(family: socket.AddressFamily, host: str, port: int) -> bool:
    try:
        with socket.socket(family) as probe:
            # Servers set this option too. Without it, ports in TIME_WAIT would look taken.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError as error:
        # EADDRNOTAVAIL usually means port exhaustion, but here it means that the machine lacks the address.
        if is_resource_exhaustion(error) and error.errno != EADDRNOTAVAIL:
            raise
        return False
    return True
