"""Tells a host that the network does not reach from one whose program hangs."""

import asyncio
import errno
import socket
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address

UNUSED_PORT = 1
"""The port to probe. That of a hung program would not do, because a full backlog drops packets too."""

PROBE_TIMEOUT_SECONDS = 1.25
"""Linux repeats a lost SYN after a second, so this tolerates the loss of one packet."""


async def is_unreachable(host: str) -> bool:
    """Return whether not even the kernel at an IP address responds, by accepting or refusing a connection.

    A local failure, such as a lack of file descriptors, says nothing about the host, and returns False.
    """
    try:
        with socket.socket(_get_family(host)) as probe:
            probe.setblocking(False)
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_SECONDS):
                    await asyncio.get_running_loop().sock_connect(probe, (host, UNUSED_PORT))
            except TimeoutError:
                # If this process has stalled, the kernel may have had the response for a long time.
                if code := probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(code, "") from None
                return not _is_connected(probe)
    except OSError as error:
        return error.errno in (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ETIMEDOUT)
    return False


def shares_network_with(address: IPv4Interface | IPv6Interface) -> bool:
    """Return whether this process has an address of its own in the subnet of another. No packet is sent."""
    with suppress(OSError), socket.socket(_get_family(str(address.ip)), socket.SOCK_DGRAM) as probe:
        probe.connect((str(address.ip), UNUSED_PORT))
        return ip_address(probe.getsockname()[0]) in address.network
    return False


def _get_family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _is_connected(probe: socket.socket) -> bool:
    with suppress(OSError):
        probe.getpeername()
        return True
    return False
