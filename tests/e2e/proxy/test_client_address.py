"""The client address that replicas and the log get, for requests on real connections.

The trusted proxy connects from 127.0.0.1, and untrusted clients connect from 127.0.0.2.
"""

import json
import socket
from collections.abc import Iterator, Mapping
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

from analysis.harness.http3_client import connect_http3
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command
from tests.support.middleware_rig import get_header_values

PROXY, UNTRUSTED = "127.0.0.1", "127.0.0.2"

FORWARDING_HEADERS = {
    "Forwarded": "for=203.0.113.7;proto=https",
    "X-Forwarded-For": "198.51.100.1, 203.0.113.7",
    "X-Forwarded-Proto": "https",
    "X-Forwarded-Host": "shop.example",
    "X-Forwarded-Port": "443",
    "X-Real-IP": "203.0.113.7",
}
UNDERSCORE_HEADERS = {
    "X_Forwarded_For": "192.0.2.66",
    "X_Real_IP": "192.0.2.66",
    "X_Request_Id": "66",
    "Content_Length": "66",
}


ACCESS_LOG_OPTIONS = ("--access-log-file", "/dev/stderr")
"""Options that send the access log to the stream that the harness reads."""


def make_load_balancer(lane: str) -> LoadBalancer:
    options = ("--command", replica_command("odd"), *ACCESS_LOG_OPTIONS, "--trusted-proxies", "10.0.0.0/8")
    return LoadBalancer("--lane", lane, "--trusted-proxies", PROXY, *options, replicas=1)


@pytest.fixture(scope="module")
def each(lane: str) -> Iterator[LoadBalancer]:
    with make_load_balancer(lane) as running:
        yield running


def send_from(lb: LoadBalancer, source: str, headers: Mapping[str, str]) -> dict[str, list[str]]:
    """Send a request from a local address, and return the headers that the replica received."""
    fields = {"Host": "lb.example", **headers, "Connection": headers.get("Connection", "") + ", close"}
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    with socket.create_connection(
        (PROXY, lb.port), timeout=WAIT_TIMEOUT, source_address=(source, 0)
    ) as connection:
        connection.sendall(f"GET / HTTP/1.1\r\n{head}\r\n".encode())
        received = b""
        while piece := connection.recv(1 << 16):
            received += piece
    forwarded: dict[str, list[str]] = {}
    for name, value in json.loads(received.partition(b"\r\n\r\n")[2])["headers"]:
        forwarded.setdefault(name.lower(), []).append(value)
    return forwarded


def wait_for_access_log(lb: LoadBalancer, forwarded: Mapping[str, Any]) -> dict[str, Any]:
    return lb.wait_for_record(event="request", request_id=forwarded["x-request-id"][0])


@pytest.mark.parametrize("connection", ["", "X-Forwarded-For, X-Forwarded-Proto, X-Request-Id, Host"])
def test_replaces_untrusted_forwarding_headers(each: LoadBalancer, connection: str) -> None:
    forwarded = send_from(
        each, UNTRUSTED, {**FORWARDING_HEADERS, **UNDERSCORE_HEADERS, "X-Kept": "1", "Connection": connection}
    )
    assert forwarded.pop("x-request-id") != ["66"]
    assert forwarded == {
        "host": ["lb.example"],
        "x-kept": ["1"],
        "x-forwarded-for": [UNTRUSTED],
        "x-real-ip": [UNTRUSTED],
        "x-forwarded-proto": ["http"],
        "x-forwarded-host": ["lb.example"],
    }


def test_logs_peer_address_of_untrusted_client(each: LoadBalancer) -> None:
    forwarded = send_from(
        each, UNTRUSTED, {**FORWARDING_HEADERS, "X-Request-Id": "a stranger's", "Connection": "X-Request-Id"}
    )
    assert forwarded["x-request-id"] == ["a stranger's"]
    assert wait_for_access_log(each, forwarded)["client"] == UNTRUSTED


def test_an_empty_request_id_is_replaced(each: LoadBalancer) -> None:
    [request_id] = send_from(each, UNTRUSTED, {"X-Request-Id": ""})["x-request-id"]
    assert len(request_id) == 32


def test_keeps_forwarding_headers_of_trusted_proxy(each: LoadBalancer) -> None:
    forwarded = send_from(each, PROXY, {**FORWARDING_HEADERS, **UNDERSCORE_HEADERS})
    assert forwarded.keys() & {name.lower() for name in UNDERSCORE_HEADERS} == set(), (
        "it may have passed these on"
    )
    assert forwarded["forwarded"] == [FORWARDING_HEADERS["Forwarded"]]
    assert forwarded["x-forwarded-for"] == [f"198.51.100.1, 203.0.113.7, {PROXY}"]
    assert forwarded["x-forwarded-proto"] == ["https"]
    assert forwarded["x-forwarded-host"] == ["shop.example"]
    assert forwarded["x-forwarded-port"] == ["443"]
    assert forwarded["x-real-ip"] == ["203.0.113.7"]
    assert wait_for_access_log(each, forwarded)["client"] == "203.0.113.7"


def test_websocket_gets_same_forwarding_headers(each: LoadBalancer) -> None:
    """The replica rejects the handshake, and its response lists the headers that it received."""
    key = {"Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==", "Sec-WebSocket-Version": "13"}
    handshake = {"Upgrade": "websocket", "Connection": "Upgrade", **key}
    forwarded = send_from(each, PROXY, {**FORWARDING_HEADERS, **handshake})
    assert forwarded["upgrade"] == ["websocket"]
    assert forwarded["x-forwarded-for"] == [f"198.51.100.1, 203.0.113.7, {PROXY}"]
    assert forwarded["x-forwarded-proto"] == ["https"]
    forwarded = send_from(each, UNTRUSTED, {**FORWARDING_HEADERS, **UNDERSCORE_HEADERS, **handshake})
    assert (forwarded["x-forwarded-for"], forwarded["x-forwarded-proto"]) == ([UNTRUSTED], ["http"])
    assert forwarded["x-real-ip"] == [UNTRUSTED]
    assert forwarded.keys() & {"forwarded", "x_real_ip", "x_forwarded_for"} == set()


def test_each_client_on_one_connection_of_a_proxy_gets_its_own_real_ip(each):
    cases = [
        ({"X-Forwarded-For": f"192.0.2.66, 203.0.113.{n}, 10.0.0.1"}, f"203.0.113.{n}") for n in range(50)
    ]
    cases += [
        ({"X-Forwarded-For": "203.0.113.1", "X-Real-IP": "198.51.100.1"}, "203.0.113.1"),
        ({"X-Forwarded-For": "[2001:db8::1]:80", "X_Real_IP": "192.0.2.66"}, "2001:db8::1"),
        ({"X-Forwarded-For": "203.0.113.2", "Connection": "X-Real-IP"}, "203.0.113.2"),
        ({}, PROXY),
    ]

    with closing(HTTPConnection(PROXY, each.port, timeout=WAIT_TIMEOUT)) as connection:
        connection.connect()
        first_socket = connection.sock
        for headers, client in cases:
            connection.request("GET", "/", headers=headers)
            received = json.load(connection.getresponse())
            assert get_header_values(received, "X-Real-IP") == [client]
            assert connection.sock is first_socket


async def test_real_ip_follows_an_http3_client():
    headers = [(b"x-forwarded-for", b"203.0.113.7"), (b"x_real_ip", b"192.0.2.66")]
    options = ("--command", replica_command("odd"), "--http3", "--tls-local", "--trusted-proxies", PROXY)

    with LoadBalancer(*options, replicas=1) as lb:
        async with connect_http3(lb.port, source=PROXY) as client:
            from_proxy = await client.request("/", fields=headers)
            await client.migrate(UNTRUSTED)
            forged = await client.request("/", fields=[*headers, (b"x-real-ip", b"192.0.2.66")])

    assert get_header_values(from_proxy.json, "X-Real-IP") == ["203.0.113.7"]
    assert get_header_values(forged.json, "X-Real-IP") == [UNTRUSTED]


def test_the_client_is_found_behind_several_trusted_proxies(each: LoadBalancer) -> None:
    forwarded = send_from(each, PROXY, {"X-Forwarded-For": "198.51.100.1, 203.0.113.8, 10.1.2.3"})
    assert forwarded["x-forwarded-for"] == [f"198.51.100.1, 203.0.113.8, 10.1.2.3, {PROXY}"]
    assert wait_for_access_log(each, forwarded)["client"] == "203.0.113.8"


def test_adds_headers_that_trusted_proxy_omits(each: LoadBalancer) -> None:
    forwarded = send_from(each, PROXY, {})
    assert forwarded["x-forwarded-for"] == [PROXY]
    assert forwarded["x-forwarded-proto"] == ["http"]
    assert forwarded["x-forwarded-host"] == ["lb.example"]
    assert wait_for_access_log(each, forwarded)["client"] == PROXY


def test_hashes_on_forwarded_client_address(lane: str) -> None:
    options = ("--lane", lane, "--hash-on", "client-ip", "--load-factor", "0", "--trusted-proxies", PROXY)
    with LoadBalancer(*options, "--command", replica_command("odd"), *ACCESS_LOG_OPTIONS, replicas=3) as lb:

        def replicas_of(clients: list[str], source: str = PROXY) -> list[str]:
            answers = [send_from(lb, source, {"X-Forwarded-For": client}) for client in clients]
            return [wait_for_access_log(lb, forwarded)["replica"] for forwarded in answers]

        clients = [f"203.0.113.{n}" for n in range(40)]
        first = replicas_of(clients)
        assert len(set(first)) == 3, "different clients go to different replicas"
        assert replicas_of(clients) == first, "each client goes to the same replica again"
        assert len(set(replicas_of(clients, UNTRUSTED))) == 1, "a stranger is one client"


def test_ipv4_on_an_ipv6_socket_is_plain_ipv4(lane: str) -> None:
    """A socket that listens on `::` reports 127.0.0.2 as ::ffff:127.0.0.2."""
    options = (
        "--lane",
        lane,
        "--host",
        "::",
        "--trusted-proxies",
        PROXY,
        "--command",
        replica_command("odd"),
    )
    with LoadBalancer(*options, *ACCESS_LOG_OPTIONS, replicas=1) as lb:
        forwarded = send_from(lb, UNTRUSTED, FORWARDING_HEADERS)
        assert forwarded["x-forwarded-for"] == [UNTRUSTED]
        assert wait_for_access_log(lb, forwarded)["client"] == UNTRUSTED
        assert send_from(lb, PROXY, FORWARDING_HEADERS)["x-forwarded-for"] == [
            f"{FORWARDING_HEADERS['X-Forwarded-For']}, {PROXY}"
        ]
