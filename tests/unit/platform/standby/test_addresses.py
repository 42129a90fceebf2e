"""The addresses at which the load balancers of one fleet reach each other."""

import socket
from typing import Any

import pytest

from loadbalancer.backends.docker.network import get_advertised_address
from loadbalancer.net.listeners import listen_for_peers
from tests.support.harness import WAIT_TIMEOUT, has_ipv6_loopback


def make_inspection(**addresses: tuple[str, str]) -> dict[str, Any]:
    """Return a container inspection with an IPv4 and an IPv6 address for each network."""
    networks = {
        name: {"IPAddress": one, "GlobalIPv6Address": other} for name, (one, other) in addresses.items()
    }
    return {"NetworkSettings": {"Networks": networks}}


@pytest.mark.parametrize(
    ("networks", "address"),
    [
        ({"shop": ("172.18.0.2", "")}, "172.18.0.2"),
        ({"shop": ("172.18.0.2", "fd00:1::2")}, "172.18.0.2"),
        ({"shop": ("", "fd00:1::2")}, "fd00:1::2"),
        ({"bridge": ("172.17.0.2", ""), "shop": ("", "fd00:1::2")}, "fd00:1::2"),
        ({"ingress": ("10.0.0.5", ""), "shop": ("10.0.1.5", "")}, "10.0.1.5"),
        ({"host": ("", "")}, "127.0.0.1"),
    ],
)
def test_selects_network_address(networks: dict[str, tuple[str, str]], address: str) -> None:
    assert get_advertised_address(make_inspection(**networks)) == address


def test_container_listens_on_ipv4_and_ipv6() -> None:
    with listen_for_peers(in_container=True) as listener:
        port = listener.getsockname()[1]
        socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT).close()
        if has_ipv6_loopback():
            socket.create_connection(("::1", port), WAIT_TIMEOUT).close()


def test_process_listens_on_loopback_only() -> None:
    with listen_for_peers(in_container=False) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
