"""HTTP/2 messages that break a rule of the protocol, but are forwarded because their meaning is clear."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import UpstreamProtocolError
from loadbalancer.proxy.message.raw_head import parse_headers
from tests.support.proxy.http2_client import OK, REQUEST, drain_output, make_client_state
from tests.support.proxy.http2_frames import GET, POST, headers, make_server_state
from tests.support.proxy.rig import LIMITS


def receive_request(frames):
    [chunk] = make_server_state().receive(frames, 0.0).values()
    return chunk


def receive_response(frames):
    state = make_client_state()
    stream = state.open_stream(REQUEST)
    drain_output(state)
    return state.receive(frames)[stream]


def with_path(path):
    return [*GET[:2], (b":path", path), GET[3]]


@pytest.mark.parametrize(
    ("name", "value"),
    [(b"x-a", b"a \tb"), (b"x-a", b""), (b"cookie", b"a=1"), (b"content-length", b"0"), (b"te", b"trailers")],
)
def test_request_header_is_trimmed(name, value):
    request = receive_request(headers(1, [*GET, (name, b" \t%b\t " % value)])).request
    assert b"\r\n%b: %b\r\n" % (name, value) in request.outgoing


def test_host_is_trimmed_before_it_is_compared():
    assert receive_request(headers(1, [*GET, (b"host", b" x ")])).request.info.host == b"x"


def test_request_trailers_are_trimmed_and_still_filtered():
    trailers = [(b"x-sum", b" 5 "), (b"authorization", b"forged"), (b"x-forwarded-for", b"10.0.0.1")]
    chunk = receive_request(headers(1, POST, ends=False) + headers(1, trailers))
    assert chunk.trailers == [(b"x-sum", b"5")]


@pytest.mark.parametrize(("others", "error"), [(0, None), (1, ErrorCode.TOO_MANY_HEADERS)])
def test_cookies_count_as_one_header(others, error):
    cookies = [(b"cookie", b"c%d=1" % number) for number in range(300)]
    chunk = receive_request(headers(1, [*GET, *cookies, *[(b"x", b"y")] * (LIMITS.max_headers + others)]))
    assert (chunk.error and chunk.error.code) == error


def test_raw_bytes_in_a_path_are_encoded_also_when_the_headers_repeat():
    paths = ["/ä?q=é".encode(), b"/plain", b"/admin\xa0", b"/admin\xa0"]
    frames = b"".join(headers(2 * place + 1, with_path(path)) for place, path in enumerate(paths))

    requests = [chunk.request for chunk in make_server_state().receive(frames, 0.0).values()]

    expected = [b"/%C3%A4?q=%C3%A9", b"/plain", b"/admin%A0", b"/admin%A0"]
    assert [request.target for request in requests] == expected
    assert [request.upstream_target for request in requests] == expected


def test_unknown_method_is_forwarded_as_a_write():
    request = receive_request(headers(1, [(b":method", b"LIST"), *GET[1:]])).request
    assert request.outgoing.startswith(b"LIST /a HTTP/1.1\r\n")
    assert not request.is_idempotent


@pytest.mark.parametrize("method", [b"list", b"Head", b"PRI"])
def test_ambiguous_method_is_refused(method):
    assert receive_request(headers(1, [(b":method", method), *GET[1:]])).error.status == 501


@pytest.mark.parametrize(
    ("sent", "forwarded"),
    [(b"no such user: ", b"no such user:"), (b"\t a", b"a"), (b"a\x1bb\x7f", b"a b"), (b" ", b"")],
)
def test_response_value_is_repaired(sent, forwarded):
    fields = [(b"x-a", sent)]
    chunk = receive_response(headers(1, [*OK, *fields], ends=False) + headers(1, fields))
    assert b"\r\nx-a: %b\r\n" % forwarded in chunk.head.outgoing
    assert chunk.trailers == [(b"x-a", forwarded)]


@pytest.mark.parametrize(
    "field",
    [(b"x-a", b"secret\0"), (b"x-a", b"secret\r"), (b"x-a", b"\nsecret"), (b"content-length", b"0\x0b")],
)
@pytest.mark.parametrize("is_trailer", [False, True])
def test_error_for_a_dangerous_value_names_only_the_header(field, is_trailer):
    frames = headers(1, OK, ends=False) + headers(1, [field]) if is_trailer else headers(1, [*OK, field])
    error = receive_response(frames).error
    assert isinstance(error, UpstreamProtocolError)
    assert field[0].decode() in str(error)
    assert "secret" not in str(error)


@pytest.mark.parametrize(
    ("name", "shown"),
    [(b"x-key: secret", "x-key"), (b"X-Key", "X-Key"), (b":path", ":path"), (b" secret", "")],
)
def test_error_for_an_invalid_name_shows_only_its_valid_start(name, shown):
    error = receive_response(headers(1, [*OK, (name, b"secret")])).error
    assert isinstance(error, UpstreamProtocolError)
    assert shown in str(error)
    assert "secret" not in str(error)


def test_headers_of_http1_are_dropped_from_a_response():
    fields = [
        (b"connection", b"keep-alive, x-hop"),
        (b"x-hop", b"1"),
        (b"keep-alive", b"timeout=5"),
        (b"transfer-encoding", b"chunked"),
        (b"upgrade", b"h2"),
        (b"content-length", b" 0 "),
    ]
    head = receive_response(headers(1, [*OK, *fields])).head
    assert {name for name, _ in parse_headers(head.outgoing)} - dict(OK).keys() == {
        b"content-length",
        b"date",
    }
    assert (head.info.chunked, head.info.upgrade, head.length) == (False, b"", 0)


def test_response_loses_only_trailers_that_concern_the_connection_or_the_framing():
    kept = [(b"retry-after", b"5"), (b"x-request-id", b"a"), (b"location", b"/a"), (b"set-cookie", b"a=1")]
    dropped = [(b"connection", b"close"), (b"content-length", b"1"), (b"transfer-encoding", b"chunked")]
    assert receive_response(headers(1, OK, ends=False) + headers(1, kept + dropped)).trailers == kept


@pytest.mark.parametrize("status", [600, 999])
def test_status_above_599_is_forwarded(status):
    assert receive_response(headers(1, [(b":status", b"%d" % status)])).head.info.status == status
