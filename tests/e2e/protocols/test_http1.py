"""HTTP/1.1 with `--lane fast` (RFC 9110, RFC 9112): pipelining and protocol versions.

`test_framing.py` covers the behavior that both HTTP implementations share.
"""

import re
from collections.abc import Iterator

import pytest

from tests.support.harness import LoadBalancer, replica_command
from tests.support.raw import CLOSING_GET, GET, parse_statuses, parse_targets, send_and_read_all
from tests.support.variants import STREAMING


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer(
        "--command", replica_command("odd"), *STREAMING, "--load-factor", "0", replicas=1
    ) as running:
        yield running


def test_pipelined_responses_keep_order(lb: LoadBalancer) -> None:
    slow = b"GET /slow?seconds=0.3 HTTP/1.1\r\nHost: x\r\n\r\n"
    many = b"".join(b"GET /%d HTTP/1.1\r\nHost: x\r\n\r\n" % number for number in range(50))
    responses = send_and_read_all(lb, slow + many + CLOSING_GET)
    assert parse_targets(responses) == [*(f"/{number}" for number in range(50)), "/last"]
    assert responses.index(b"at last") < responses.index(b'"target": "/0"')


def test_pipelined_bodies_go_to_their_own_requests(lb: LoadBalancer) -> None:
    posts = b"".join(
        b"POST /%d HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (n, n, b"x" * n)
        for n in range(1, 9)
    )
    chunked = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"
    responses = send_and_read_all(lb, posts + chunked + CLOSING_GET).decode()
    assert parse_targets(responses.encode()) == [*(f"/{n}" for n in range(1, 9)), "/c", "/last"]
    assert re.findall(r'"length": (\d+)', responses) == [*map(str, range(1, 9)), "3", "0"]


def test_responds_to_requests_before_malformed_one(lb: LoadBalancer) -> None:
    response = send_and_read_all(lb, GET + GET + b"NONSENSE\r\n\r\n")
    assert parse_statuses(response) == [200, 200, 400]


def test_http10_keep_alive_is_opt_in(lb: LoadBalancer) -> None:
    once = send_and_read_all(lb, b"GET /a HTTP/1.0\r\n\r\n")
    assert b"connection: close" in once
    kept = send_and_read_all(
        lb, b"GET /a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n", b"GET /b HTTP/1.0\r\n\r\n"
    )
    assert parse_targets(kept) == ["/a", "/b"]
    assert kept.count(b"connection: keep-alive") == 1


def test_keep_alive_after_every_response_kind(lb: LoadBalancer) -> None:
    paths = [
        b"/204",
        b"/304",
        b"/cookies",
        b"/trailers",
        b"/until-close",
        b"/redirect",
        b"/early-hints",
        b"/x",
    ]
    requests = [b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % path for path in paths]
    requests.insert(2, b"HEAD /teapot HTTP/1.1\r\nHost: x\r\n\r\n")
    responses = send_and_read_all(lb, *requests, CLOSING_GET)
    assert parse_statuses(responses) == [204, 304, 418, 200, 200, 200, 302, 103, 200, 200, 200]
