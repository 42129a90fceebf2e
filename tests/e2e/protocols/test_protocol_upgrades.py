"""Upgrades to other protocols (RFC 9110, section 7.8): when a tunnel opens, and when it ends."""

import contextlib
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.clock import ManualClock
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, replica_command
from tests.support.raw import (
    CLOSING_GET,
    GET,
    connect,
    parse_statuses,
    read_all,
    read_until,
    scripted_request,
    send_and_read_all,
)

UPGRADE = b"GET /upgrade HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %b\r\n\r\n"
GOODBYE = b", and goodbye"


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    """Run a load balancer whose replica always switches to an echo protocol at `/upgrade`."""
    with LoadBalancer(
        "--lane", lane, "--command", replica_command("odd"), "--load-factor", "0", replicas=1
    ) as running:
        yield running
    running.assert_not_logged(LogCode.INTERNAL_ERROR)


@pytest.fixture(scope="module")
def scripted(lane: str) -> Iterator[LoadBalancer]:
    with LoadBalancer("--lane", lane, "--command", replica_command("scripted"), replicas=1) as running:
        yield running


def open_tunnel(lb: LoadBalancer) -> socket.socket:
    """Open a connection that has switched to the echo protocol."""
    connection = connect(lb)
    connection.sendall(UPGRADE)
    assert parse_statuses(read_until(connection, b"\r\n\r\n")) == [101]
    return connection


def echoes(connection: socket.socket, data: bytes = b"ping") -> bool:
    connection.sendall(data)
    return read_until(connection, data) == data


# -- opening ------------------------------------------------------------------------------------------


def test_101_has_no_framing_headers(lb: LoadBalancer) -> None:
    """An answer 101 has no `Transfer-Encoding` (RFC 9112, section 6.1)."""
    with connect(lb) as connection:
        connection.sendall(UPGRADE)
        head = read_until(connection, b"\r\n\r\n").lower()
    assert head.startswith(b"http/1.1 101 switching protocols\r\n")
    assert b"transfer-encoding" not in head
    assert b"content-length" not in head
    assert b"\r\nconnection: upgrade\r\n" in head
    assert b"\r\nupgrade: echo\r\n" in head


def test_unsolicited_101_gives_502(lb: LoadBalancer) -> None:
    """The next bytes are read as a request, and no tunnel opens (RFC 9110, section 15.2.2)."""
    responses = send_and_read_all(lb, GET.replace(b"/x", b"/upgrade") + CLOSING_GET)
    assert parse_statuses(responses) == [502, 200]
    assert lb.state()["Server-1"]["state"] == "up"


@pytest.mark.parametrize("agreed", [b"other", b"h2c", b"echo, other"])
def test_101_with_other_protocol_gives_502(scripted: LoadBalancer, agreed: bytes) -> None:
    request = scripted_request(SWITCH % agreed, b"Connection: Upgrade", b"Upgrade: echo", close=False)
    assert parse_statuses(send_and_read_all(scripted, request + CLOSING_GET)) == [502, 200]


@pytest.mark.parametrize("status", [b"200 OK", b"426 Upgrade Required"])
def test_relays_declined_upgrade(scripted: LoadBalancer, status: bytes) -> None:
    response = b"HTTP/1.1 %b\r\nUpgrade: other\r\nContent-Length: 2\r\n\r\nno" % status
    responses = send_and_read_all(
        scripted,
        scripted_request(response, b"Connection: Upgrade", b"Upgrade: echo", close=False) + CLOSING_GET,
    )
    assert parse_statuses(responses) == [int(status[:3]), 200]


def test_early_tunnel_bytes_are_not_parsed(lb: LoadBalancer) -> None:
    with connect(lb) as connection:
        connection.sendall(UPGRADE + GET)
        connection.sendall(CLOSING_GET)
        begun = read_until(connection, b"\r\n\r\n")
        connection.shutdown(socket.SHUT_WR)
        _, _, echoed = (begun + read_all(connection)).partition(b"\r\n\r\n")
    assert echoed == GET + CLOSING_GET + GOODBYE


def test_tunnels_are_isolated(lb: LoadBalancer) -> None:
    tunnels = [open_tunnel(lb) for _ in range(30)]
    for number, connection in enumerate(tunnels):
        connection.sendall(b"I am %d." % number)
    for number, connection in enumerate(tunnels):
        connection.shutdown(socket.SHUT_WR)
        assert read_all(connection) == b"I am %d." % number + GOODBYE
        connection.close()
    eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "they have all ended")


# -- lifetime -------------------------------------------------------------------------------------------


def test_tunnel_outlives_idle_timeout_after_backpressure(lane: str) -> None:
    lb = LoadBalancer("--lane", lane, "--command", replica_command("odd"), replicas=1)
    clock = ManualClock(lb)
    with lb, open_tunnel(lb) as connection:
        connection.settimeout(0.3)
        sent = 0
        with contextlib.suppress(TimeoutError):
            while sent < 1 << 30:  # until all buffers are full, because nobody reads
                sent += connection.send(bytes(1 << 16))
        assert sent < 1 << 30, "every buffer on the way is full"
        connection.settimeout(WAIT_TIMEOUT)
        received = 0
        while received < sent:
            piece = connection.recv(1 << 20)
            assert piece, "the tunnel is open"
            received += len(piece)
        assert echoes(connection)
        clock.advance(3600)  # Longer than the head, idle and response timeouts.
        assert echoes(connection)


def test_shutdown_drains_tunnel(lane: str) -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "600")
    with LoadBalancer("--lane", lane, *options, replicas=1) as lb:
        connection = open_tunnel(lb)
        lb.process.terminate()
        lb.wait_for(LogCode.STOPPING)
        eventually(lambda: not lb.is_accepting(), "no more clients are taken")
        assert echoes(connection)
        connection.shutdown(socket.SHUT_WR)
        assert read_all(connection) == GOODBYE
        connection.close()
        assert lb.process.wait(WAIT_TIMEOUT) == 0, "nothing is left to wait for"


def test_shutdown_closes_tunnel_after_drain_timeout(lane: str) -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "0.5")
    with LoadBalancer("--lane", lane, *options, replicas=1) as lb, open_tunnel(lb) as connection:
        assert lb.stop() == 0
        with pytest.raises((ConnectionResetError, AssertionError)):
            read_until(connection, b"nothing comes")


def test_replica_removal_drains_tunnel(lane: str) -> None:
    options = ("--command", replica_command("odd"), "--drain-timeout", "600")
    with LoadBalancer("--lane", lane, *options, replicas=2) as lb:
        connection = open_tunnel(lb)
        [name] = [name for name, entry in lb.state().items() if entry["in_flight"]]
        with ThreadPoolExecutor() as pool:
            removing = pool.submit(lb.call, "DELETE", "/rm", {"n": 1, "replicas": [name]})
            eventually(lambda: lb.state().get(name, {}).get("state") != "up", "it is on its way out")
            assert echoes(connection)
            connection.shutdown(socket.SHUT_WR)
            assert read_all(connection) == GOODBYE
            connection.close()
            assert removing.result(WAIT_TIMEOUT).status == 200, "nothing is left to wait for"
