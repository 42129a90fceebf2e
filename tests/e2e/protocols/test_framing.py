"""Message framing (RFC 9112, sections 6, 7, 9 and 11.2) in both lanes: each request gets its own response.

The kinds of invalid requests are in `tests/unit/proxy/http1/test_malformed_requests.py`.
"""

import json
import re
import socket
from collections.abc import Iterator

import pytest

from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, replica_command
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
from tests.support.variants import STREAMING

pytestmark = pytest.mark.conformance

ADMIN = b"GET /admin?from=a-body HTTP/1.1\r\nHost: x\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"


@pytest.fixture(scope="module")
def lb(lane: str) -> Iterator[LoadBalancer]:
    """Run the scripted replica, and check that no client request got it ejected."""
    options = ("--lane", lane, "--command", replica_command("scripted"), *STREAMING, "--load-factor", "0")
    with LoadBalancer(*options, replicas=1) as running:
        yield running
        assert running.state()["Server-1"]["state"] == "up"
    assert "secret" not in str(running.read_log()), "headers must not be logged"


def get_request_lines(lb: LoadBalancer) -> list[str]:
    """The request lines that the replica has read, in order."""
    lines: list[str] = lb.call("GET", "/seen").json
    return lines


def parse_echo(answer: bytes) -> dict[str, object]:
    echo: dict[str, object] = json.loads(answer.partition(b"\r\n\r\n")[2])
    return echo


# Requests (sections 6 and 11.2)


def test_body_resembling_request_is_not_parsed(lb: LoadBalancer) -> None:
    before = len(get_request_lines(lb))
    for _ in range(3):
        with connect(lb) as connection:
            connection.sendall(
                GET + b"POST /p HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(ADMIN)
            )
            read_until(connection, b'"GET /x HTTP/1.1"')
            connection.sendall(ADMIN)
            assert f'"length": {len(ADMIN)}'.encode() in read_until(connection, b'"POST /p HTTP/1.1"')
    assert get_request_lines(lb)[before:] == ["GET /x HTTP/1.1", "POST /p HTTP/1.1"] * 3


def test_partial_head_does_not_affect_other_clients(lb: LoadBalancer) -> None:
    half = b"GET /evil HTTP/1.1\r\nHost: x\r\nX-Pad: "
    before = len(get_request_lines(lb))
    with connect(lb) as attacker:
        attacker.sendall(GET + half)
        read_until(attacker, b'"GET /x HTTP/1.1"')
        assert b"GET /x " in send_and_read_all(lb, GET[:-2] + b"Connection: close\r\n\r\n")
    assert "GET /evil HTTP/1.1" not in get_request_lines(lb)[before:]


def test_chunked_body_resembling_request_is_not_parsed(lb: LoadBalancer) -> None:
    before = len(get_request_lines(lb))
    chunks = b"%x\r\n%b\r\n0\r\n\r\n" % (len(ADMIN), ADMIN)
    head = b"POST /c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert parse_statuses(send_and_read_all(lb, head + chunks[:9], chunks[9:] + CLOSING_GET)) == [200, 200]
    assert get_request_lines(lb)[before:] == ["POST /c HTTP/1.1", "GET /last HTTP/1.1"]


@pytest.mark.parametrize(
    "lines",
    [
        b"Content-Length: 40\r\nTransfer-Encoding: chunked",
        b"Content-Length: 40\r\nContent-Length: 41",
        b"Transfer-Encoding: gzip, chunked",
        b"X-A: a\x01b",
        b"X-A : b",
    ],
)
def test_rejects_ambiguous_framing(lb: LoadBalancer, lines: bytes) -> None:
    before = get_request_lines(lb)
    head = b"POST /smuggled HTTP/1.1\r\nHost: x\r\nCookie: secret=1\r\n%b\r\n\r\n" % lines
    answer = send_and_read_all(lb, head + b"5\r\nhello\r\n0\r\n\r\n" + GET)
    assert parse_statuses(answer) in ([400], [501]), "and the connection ends"
    assert b"connection: close" in answer.lower()
    assert b'"status": "failure"' in answer
    assert get_request_lines(lb) == before


def test_ignores_empty_lines_before_request(lb: LoadBalancer) -> None:
    """Some clients send an empty line after a body (RFC 9112, section 2.2)."""
    post = b"POST /p HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\na\r\n"
    assert (
        parse_statuses(send_and_read_all(lb, b"\r\n" + post + GET, post, b"\r\n" + CLOSING_GET)) == [200] * 4
    )


@pytest.mark.parametrize(("first", "refused"), [(b"HEAD", b"GET"), (b"GET", b"HEAD")])
def test_pipelined_rejection_has_body_unless_head(lb: LoadBalancer, first: bytes, refused: bytes) -> None:
    responses = send_and_read_all(
        lb, b"%b /x HTTP/1.1\r\nHost: x\r\n\r\n%b /x HTTP/1.1\r\n\r\n" % (first, refused)
    )
    assert parse_statuses(responses) == [200, 400]
    head, _, body = responses[responses.index(b"HTTP/1.1 400") :].partition(b"\r\n\r\n")
    length = re.search(rb"content-length: (\d+)", head)
    assert length is not None
    assert len(body) == (0 if refused == b"HEAD" else int(length[1]))


def test_adds_host_to_http10_request(lb: LoadBalancer) -> None:
    """The replica receives HTTP/1.1, which requires Host (RFC 9112, section 3.2)."""
    raw = str(parse_echo(send_and_read_all(lb, b"GET /old HTTP/1.0\r\n\r\n"))["raw"])
    assert raw.startswith("GET /old HTTP/1.1\r\n")
    assert re.search(r"\r\nhost: 127\.0\.0\.1:\d+\r\n", raw.lower())


def test_methods_are_case_sensitive(lb: LoadBalancer) -> None:
    """RFC 9110, section 9.1: methods are case-sensitive."""
    assert parse_statuses(send_and_read_all(lb, CLOSING_GET.replace(b"GET", b"M-SEARCH"))) == [200]
    assert parse_statuses(send_and_read_all(lb, CLOSING_GET.replace(b"GET", b"get")))[0] in (400, 501)


def test_ignores_h2c_upgrade(lb: LoadBalancer) -> None:
    """An upgrade to HTTP/2 is obsolete (RFC 9113, section 3.1), so the connection stays HTTP/1.1."""
    h2c = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQAAP__\r\n"
    for target, body in ((b"/x", b""), (b"/x", b"hello"), (b"/lb/health", b"")):
        length = b"Content-Length: %d\r\n" % len(body)
        method = b"POST" if body else b"GET"
        head = b"%b %b HTTP/1.1\r\nHost: x\r\n%b%b\r\n" % (method, target, h2c, length)
        responses = send_and_read_all(lb, head + body + CLOSING_GET)
        assert parse_statuses(responses) == [200, 200]
        if target == b"/x":
            raw = str(parse_echo(responses.rpartition(b"HTTP/1.1 200")[0])["raw"]).lower()
            assert "upgrade" not in raw
            assert "http2-settings" not in raw


# Unread request bodies (sections 9.5 and 9.6)


def test_early_response_reaches_uploading_client(lb: LoadBalancer) -> None:
    """The replica responds and closes the connection without reading any of the 20 MB."""
    upload = bytes(20_000_000)
    rejection = b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 5\r\nConnection: close\r\n\r\nlarge"
    lines = (b"X-When: at-once", b"Content-Length: %d" % len(upload))
    for _ in range(3):
        with connect(lb) as connection:
            connection.sendall(scripted_request(rejection, *lines, method=b"POST"))
            connection.sendall(upload)
            answer = read_all(connection)
        assert parse_statuses(answer) == [413]
        assert answer.endswith(b"\r\n\r\nlarge")


def test_rejection_reaches_uploading_client(lb: LoadBalancer) -> None:
    assert parse_statuses(send_and_read_all(lb, GET[:-2] + b"X-A: " + b"x" * 3_000_000)) in ([400], [431])


def test_no_100_continue_after_early_response(lb: LoadBalancer) -> None:
    """RFC 9110, section 10.1.1. The replica rejects the request at once, so the client sends no body."""
    answer = b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\nConnection: close\r\n\r\nno"
    lines = (b"X-When: at-once", b"Expect: 100-continue", b"Content-Length: 1000000")
    received = send_and_read_all(lb, scripted_request(answer, *lines, method=b"POST", close=False))
    assert parse_statuses(received) == [401], "no 100 before it"
    assert received.endswith(b"\r\n\r\nno")


@pytest.mark.parametrize("framing", [b"Content-Length: 5", b"Transfer-Encoding: chunked"])
def test_sends_100_continue_once(lb: LoadBalancer, framing: bytes) -> None:
    with connect(lb) as connection:
        connection.sendall(
            CLOSING_GET.replace(b"GET", b"PUT")[:-2] + b"Expect: 100-Continue\r\n" + framing + b"\r\n\r\n"
        )
        assert read_until(connection, b"\r\n\r\n").startswith(b"HTTP/1.1 100 Continue\r\n")
        connection.sendall(b"hello" if framing.endswith(b"5") else b"5\r\nhello\r\n0\r\n\r\n")
        answer = read_all(connection)
    assert parse_statuses(answer) == [200]
    assert parse_echo(answer)["length"] == 5


def test_admin_api_sends_100_continue(lb: LoadBalancer) -> None:
    lines = b"Expect: 100-continue\r\nContent-Type: application/json\r\nContent-Length: 8\r\n\r\n"
    with connect(lb) as connection:
        connection.sendall(
            CLOSING_GET.replace(b"GET /last", b"POST /add")[:-2] + lb.admin_header_lines + lines
        )
        assert read_until(connection, b"\r\n\r\n").startswith(b"HTTP/1.1 100 Continue\r\n")
        connection.sendall(b'{"n": 0}')
        assert parse_statuses(read_all(connection)) == [400]


# Responses (section 6.3)


def test_chunked_overrides_content_length_and_closes_upstream(lb: LoadBalancer) -> None:
    """A real data browser sends both headers with a download. Its replica is not ejected."""

    def connection() -> int:
        return int(lb.call("GET", "/facts").json["connection"])

    answer = (
        b"HTTP/1.1 200 OK\r\nContent-Length: 40\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n"
    )
    for _ in range(6):
        used = connection()
        received = send_and_read_all(lb, scripted_request(answer))
        head, _, body = received.partition(b"\r\n\r\n")
        assert (parse_statuses(received), body) == ([200], b"2\r\nok\r\n0\r\n\r\n")
        assert b"content-length" not in head.lower()
        assert head.lower().count(b"transfer-encoding: chunked") == 1
        assert connection() != used


INVALID_RESPONSES = [
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nX-A: a\x00secret\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nA B: c\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: tunnel\r\n\r\n",
    b"HTTP/1.1 099 None\r\nContent-Length: 2\r\n\r\nok",
    b"HTTP/1.1 OK\r\n\r\n",
]


def test_invalid_response_is_502_without_ejection(lb: LoadBalancer) -> None:
    for answer in INVALID_RESPONSES:
        assert parse_statuses(send_and_read_all(lb, scripted_request(answer))) == [502], answer
    assert lb.state()["Server-1"]["state"] == "up"


def test_discards_surplus_response(lb: LoadBalancer) -> None:
    for _ in range(3):
        responses = send_and_read_all(
            lb, scripted_request(OK + OK.replace(b"ok", b"no"), close=False), CLOSING_GET
        )
        assert b"\r\n\r\nno" not in responses
        assert b'"GET /last HTTP/1.1"' in responses


def test_responses_have_reason_phrase_and_date(lb: LoadBalancer) -> None:
    """RFC 9112, section 4; RFC 9110, section 6.6.1."""
    received = send_and_read_all(lb, scripted_request(b"HTTP/1.1 404\r\nContent-Length: 0\r\n\r\n"))
    assert received.startswith(b"HTTP/1.1 404 Not Found\r\n")
    assert (
        send_and_read_all(lb, scripted_request(b"HTTP/1.1 200 All Is Well\r\nContent-Length: 0\r\n\r\n"))[:24]
        == b"HTTP/1.1 200 All Is Well"
    )
    for answer in (received, send_and_read_all(lb, CLOSING_GET.replace(b"/last", b"/lb/health"))):
        dates = re.findall(rb"\r\ndate: \w{3}, \d\d \w{3} \d{4} \d\d:\d\d:\d\d gmt\r\n", answer.lower())
        assert len(dates) == 1


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        (b"GET", b"HTTP/1.1 204 No Content\r\nContent-Length: 5\r\n\r\n"),
        (b"GET", b"HTTP/1.1 304 Not Modified\r\nTransfer-Encoding: chunked\r\n\r\n"),
        (b"HEAD", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"),
    ],
)
def test_bodiless_responses_have_no_framing_headers(lb: LoadBalancer, method: bytes, answer: bytes) -> None:
    """RFC 9110, section 8.6, and RFC 9112, section 6.1."""
    head, _, body = send_and_read_all(lb, scripted_request(answer, method=method)).partition(b"\r\n\r\n")
    assert parse_statuses(head) == parse_statuses(answer)
    assert b"transfer-encoding" not in head.lower()
    assert b"content-length" not in head.lower()
    assert body == b""


def test_pipelined_requests_with_bodies(lb: LoadBalancer) -> None:
    """The client sends the next request before it has read the response (section 9.3.2)."""
    with connect(lb) as connection:
        for framing, body in (
            (b"Content-Length: 5", b"hello"),
            (b"Transfer-Encoding: chunked", b"5\r\nhello\r\n0\r\n\r\n"),
        ):
            connection.sendall(scripted_request(OK, framing, method=b"POST", close=False, body=body) + GET)
        connection.sendall(CLOSING_GET)
        responses = read_all(connection)
    assert parse_statuses(responses) == [200] * 5
    assert responses.count(b"\r\n\r\nok") == 2


# Keep-alive connections (section 9.3)


@pytest.mark.parametrize(
    "unasked",
    [
        b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\npoison",
    ],
)
def test_discards_unsolicited_upstream_response(lb: LoadBalancer, unasked: bytes) -> None:
    """RFC 9110, section 15.5.9: a 408 on an idle connection only announces the close."""
    host, _, port = lb.state()["Server-1"]["address"].partition(":")
    first = lb.call("GET", "/", headers={"X-Later": unasked.hex()})
    assert first.status == 200
    # The unsolicited bytes are sent after 0.2 s, so they precede the close of this connection after 0.3 s.
    with socket.create_connection((host, int(port)), WAIT_TIMEOUT) as other:
        other.sendall(GET[:-2] + b"X-Then: 0.3\r\n\r\n")
        read_all(other)
    reply = lb.call("GET", "/now")
    assert (reply.status, reply.json["line"]) == (200, "GET /now HTTP/1.1")
    assert reply.json["connection"] != first.json["connection"]
