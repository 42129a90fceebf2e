"""Basic HTTP proxy behavior, with a real load balancer and the `odd` test replica."""

import gzip
import hashlib
import http.client
import json
import re
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import WAIT_TIMEOUT, HttpResponse, LoadBalancer, eventually, replica_command
from tests.support.raw import connect, read_until
from tests.support.variants import STREAMING

LARGE_BODY_BYTES = 1 << 27
"""A body size that exceeds the memory that the load balancer may use."""

CHUNK = bytes(1 << 18)


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    options = ("--command", replica_command("odd"), *STREAMING, "--load-factor", "0")
    with LoadBalancer("--lane", lane, *options, replicas=1) as running:
        yield running


def send_raw(lb: LoadBalancer, data: bytes) -> bytes:
    """Send raw bytes, and read until the peer closes the connection."""
    with socket.create_connection(("127.0.0.1", lb.port), timeout=WAIT_TIMEOUT) as connection:
        connection.sendall(data)
        received = b""
        while piece := connection.recv(1 << 16):
            received += piece
        return received


def get_replica_log(lb: LoadBalancer) -> list[str]:
    lines: list[str] = lb.call("GET", "/log").json
    return lines


def get_forwarded_headers(reply: HttpResponse) -> list[tuple[str, str]]:
    """Return the headers that the replica received."""
    return [(name.lower(), value) for name, value in reply.json["headers"]]


# Requests


@pytest.mark.smoke
def test_forwards_method_and_target_unchanged(lb: LoadBalancer) -> None:
    for method in ("PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "PROPFIND"):
        assert lb.call(method, "/any").json["method"] == method
    for target in ("/", "/a%2Fb%20c?x=%26&y=+&z", "/a//b/../c", "/add/more", "/lbx", "//x"):
        assert lb.call("GET", target).json["target"] == target


def test_keeps_host_and_adds_forwarding_headers(lb: LoadBalancer) -> None:
    headers = dict(get_forwarded_headers(lb.call("GET", "/", headers={"Host": "shop.example:81"})))
    assert headers["host"] == headers["x-forwarded-host"] == "shop.example:81"
    assert headers["x-forwarded-for"] == "127.0.0.1"
    assert headers["x-forwarded-proto"] == "http"
    assert re.fullmatch(r"[0-9a-f]{32}", headers["x-request-id"])
    assert "traceparent" not in headers


def test_a_trace_continues_and_a_malformed_one_is_dropped(lb: LoadBalancer) -> None:
    request_headers = {
        "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00",
        "tracestate": "a=1",
    }
    headers = dict(get_forwarded_headers(lb.call("GET", "/", headers=request_headers)))
    assert {name: headers[name] for name in request_headers} == request_headers
    headers = dict(
        get_forwarded_headers(
            lb.call("GET", "/", headers={**request_headers, "traceparent": "00-0af7-b7ad-00"})
        )
    )
    assert "traceparent" not in headers
    assert "tracestate" not in headers


def test_strips_hop_by_hop_request_headers(lb: LoadBalancer) -> None:
    request_headers = {
        "Connection": "X-Secret-Hop",
        "X-Secret-Hop": "1",
        "Keep-Alive": "timeout=9",
        "TE": "gzip",
        "HTTP2-Settings": "AAM",
        "Proxy-Authorization": "Basic eA==",
        "X-Kept": "2",
    }
    headers = dict(get_forwarded_headers(lb.call("GET", "/", headers=request_headers)))
    assert headers["x-kept"] == "2"
    assert headers["proxy-authorization"] == "Basic eA==", "for a forward proxy (RFC 9110, section 11.7)"
    assert headers.keys() & {"connection", "x-secret-hop", "keep-alive", "te", "http2-settings"} == set()


def test_adds_only_forwarding_headers(lb: LoadBalancer) -> None:
    response = send_raw(lb, b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    names = {name.lower() for name, _ in json.loads(response.partition(b"\r\n\r\n")[2])["headers"]}
    assert names == {
        "host",
        "x-forwarded-for",
        "x-real-ip",
        "x-forwarded-proto",
        "x-forwarded-host",
        "x-request-id",
    }


@pytest.mark.smoke
@pytest.mark.parametrize("size", [0, 3_000_000])
def test_request_body_is_intact(lb: LoadBalancer, size: int) -> None:
    body = bytes(range(256)) * (size // 256 + 1)
    echo = lb.call("POST", "/", body[:size]).json
    assert (echo["length"], echo["sha256"]) == (size, hashlib.sha256(body[:size]).hexdigest())


def test_keeps_content_length(lb: LoadBalancer) -> None:
    """`test_short_bodies.py` covers bodies without Content-Length."""
    assert ("content-length", "3") in get_forwarded_headers(lb.call("POST", "/", b"abc"))


def test_absolute_target_overrides_host(lb: LoadBalancer) -> None:
    response = send_raw(
        lb, b"GET http://shop.example/a?b=1 HTTP/1.1\r\nHost: other\r\nConnection: close\r\n\r\n"
    )
    echo = json.loads(response.partition(b"\r\n\r\n")[2])
    assert echo["target"] == "/a?b=1"
    assert ["host", "shop.example"] in [[name.lower(), value] for name, value in echo["headers"]]


@pytest.mark.parametrize(
    ("request_line", "status"),
    [(b"CONNECT x:443 HTTP/1.1", b"501"), (b"GET ftp://x/ HTTP/1.1", b"400"), (b"GET * HTTP/1.1", b"400")],
)
def test_rejects_unsupported_targets(lb: LoadBalancer, request_line: bytes, status: bytes) -> None:
    response = send_raw(lb, request_line + b"\r\nHost: x\r\nConnection: close\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 " + status)
    assert b'"status": "failure"' in response


# Responses


def test_forwards_status_and_location(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/503").status == 503
    redirect = lb.call("GET", "/redirect")
    assert (redirect.status, redirect.headers["Location"]) == (302, "http://elsewhere.example/there?a=1")


def test_keeps_repeated_response_headers(lb: LoadBalancer) -> None:
    headers = lb.call("GET", "/cookies").headers
    assert headers.get_all("Set-Cookie") == ["a=1; Path=/", "b=2"]
    assert headers.get_all("X-A") == ["1", "2"]


def test_compressed_bodies_are_passed_untouched(lb: LoadBalancer) -> None:
    reply = lb.call("GET", "/gzip")
    assert reply.headers["Content-Encoding"] == "gzip"
    assert reply.body == gzip.compress(b"hello" * 100, mtime=0)


def test_strips_hop_by_hop_response_headers(lb: LoadBalancer) -> None:
    headers = lb.call("GET", "/hops").headers
    assert headers["X-End"] == "2"
    assert {"x-hop", "keep-alive", "connection"} & {name.lower() for name in headers} == set()


def test_keeps_date_and_server_of_replica(lb: LoadBalancer) -> None:
    headers = lb.call("GET", "/own").headers
    assert headers.get_all("Server") == ["odd/1.0"]
    assert headers.get_all("Date") == ["Thu, 01 Jan 1970 00:00:00 GMT"]


def test_head_response_has_length_but_no_body(lb: LoadBalancer) -> None:
    response = send_raw(lb, b"HEAD /teapot HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    head, _, rest = response.partition(b"\r\n\r\n")
    assert b"content-length: 15" in head.lower()
    assert rest == b""


def test_reads_close_delimited_and_chunked_bodies(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/until-close").body == b"until the end"
    assert lb.call("GET", "/trailers").body == b"hello"


def test_forwards_early_hints(lb: LoadBalancer) -> None:
    response = send_raw(lb, b"GET /early-hints HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
    hints, _, response = response.partition(b"\r\n\r\n")
    assert hints.lower() == b"http/1.1 103 early hints\r\nlink: </a.css>"
    assert response.startswith(b"HTTP/1.1 200")
    assert response.endswith(b"\r\n\r\nlate")


def test_response_before_request_ends(lb: LoadBalancer) -> None:
    reply = lb.call("POST", "/early", bytes(100_000))
    assert (reply.status, reply.body) == (413, b"too large")


def test_events_arrive_as_they_are_sent(lb: LoadBalancer) -> None:
    with connect(lb) as connection:
        connection.sendall(b"GET /events?id=followed HTTP/1.1\r\nHost: x\r\n\r\n")
        read_until(connection, b"data: tick\n\n")
    eventually(
        lambda: "/events left alone followed" in get_replica_log(lb),
        "the replica sees that the client has gone",
    )


# Failures


@pytest.mark.parametrize("path", ["/garbage", "/nothing", "/half-head"])
def test_invalid_response_head_is_502(lb: LoadBalancer, path: str) -> None:
    reply = lb.call("GET", path)
    assert reply.status == 502
    assert reply.json["status"] == "failure"
    assert reply.json["message"].startswith("<Error> ")
    assert "Server-1" in reply.json["message"]
    assert lb.call("GET", "/").status == 200, "and the next request is none the worse for it"


def test_truncated_stream_reaches_client_truncated(lb: LoadBalancer) -> None:
    with pytest.raises(ConnectionResetError):
        lb.call("GET", "/half-chunk")


def test_truncated_short_response_is_502(lb: LoadBalancer) -> None:
    assert lb.call("GET", "/half").status == 502


def test_client_reset_cancels_the_upstream_request(lb: LoadBalancer) -> None:
    with socket.create_connection(("127.0.0.1", lb.port)) as connection:
        connection.sendall(b"GET /hang?id=gone HTTP/1.1\r\nHost: x\r\n\r\n")
        eventually(lambda: "/hang begun" in get_replica_log(lb), "the request reaches the replica")
        # A reset is needed: after a plain close, the client could still wait (RFC 9112, section 9.6).
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    eventually(
        lambda: "/hang left alone gone" in get_replica_log(lb), "the replica sees the connection close"
    )
    eventually(lambda: lb.state()["Server-1"]["in_flight"] == 0, "nothing is in flight any more")


def test_aborted_upload_closes_upstream(lb: LoadBalancer) -> None:
    with socket.create_connection(("127.0.0.1", lb.port)) as connection:
        connection.sendall(
            b"POST /broken-upload HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\nonly this"
        )
        eventually(lambda: "/broken-upload begun" in get_replica_log(lb), "the replica has the request")
    eventually(lambda: "/broken-upload broke off" in get_replica_log(lb), "the replica sees the end")


# Large bodies


@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="memory is read from /proc")
def test_a_large_body_passes_both_ways_in_little_memory(lane: str) -> None:
    with LoadBalancer("--lane", lane, "--command", replica_command("odd"), replicas=1) as lb:
        transfer_large_bodies(lb)
        assert lb.peak_memory() < 120


def transfer_large_bodies(lb: LoadBalancer) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)
    connection.request(
        "PUT",
        "/",
        (CHUNK for _ in range(LARGE_BODY_BYTES // len(CHUNK))),
        {"Content-Length": str(LARGE_BODY_BYTES)},
    )
    echo: dict[str, Any] = json.load(connection.getresponse())
    assert echo["length"] == LARGE_BODY_BYTES
    connection.request("GET", f"/download?bytes={LARGE_BODY_BYTES}")
    response, received = connection.getresponse(), 0
    while piece := response.read(1 << 20):
        received += len(piece)
    connection.close()
    assert received == LARGE_BODY_BYTES
