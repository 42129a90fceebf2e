"""Request IDs and trace IDs. The `traceparent` cases follow W3C Trace Context, section 3.2."""

import random
import re

import pytest

from loadbalancer.proxy.message.raw_head import Header, format_headers, get_header_values
from loadbalancer.proxy.message.request import RequestReader
from loadbalancer.proxy.message.request_ids import RequestIdGenerator, get_incoming_traceparent
from tests.support.proxy.rig import LIMITS, make_peer

TRACE, PARENT = b"0af7651916cd43dd8448eb211c80319c", b"b7ad6b7169203331"
VALID = b"00-%b-%b-01" % (TRACE, PARENT)


def head(headers: list[Header]) -> bytes:
    return b"GET / HTTP/1.1\r\nHost: x\r\n" + format_headers(headers)


def identify(ids: RequestIdGenerator, request_id: str, trace: bytes) -> tuple[str, bytes]:
    """Return the IDs that the replica receives for a request with these IDs. An empty ID is omitted."""
    given = [
        header for header in ((b"X-Request-Id", request_id.encode()), (b"Traceparent", trace)) if header[1]
    ]
    request = RequestReader(make_peer(), LIMITS, ids).read(head(given) + b"\r\n")
    assert get_header_values(request.outgoing, b"x-request-id") == [request.request_id.encode()]
    assert get_header_values(request.outgoing, b"traceparent") == [request.traceparent]
    return request.request_id, request.traceparent


def test_ids_are_random_and_valid() -> None:
    ids = RequestIdGenerator(random.Random(1), spans=True)
    made = {next(ids.generated)[0] for _ in range(1000)}
    assert len(made) == 1000
    assert all(re.fullmatch("[0-9a-f]{32}", one) for one in made)
    begun = {identify(ids, "mine", b"")[1] for _ in range(1000)}
    assert len({one[3:35] for one in begun}) == 1000
    assert all(
        get_incoming_traceparent(head([(b"traceparent", one)])) == one and one.endswith(b"-01")
        for one in begun
    )


def test_generated_request_id_equals_trace_id() -> None:
    ids = RequestIdGenerator(random.Random(1), spans=True)
    made, trace = identify(ids, "", b"")
    assert trace[3:35].decode() == made


@pytest.mark.parametrize(
    "sent", [[], [(b"X-Request-Id", VALID)], [(b"traceparent", b"rubbish")], [(b"tracestate", b"a=1")]]
)
def test_no_trace_is_started_without_an_exporter(sent):
    request = RequestReader(make_peer(), LIMITS, RequestIdGenerator(random.Random(1))).read(
        head(sent) + b"\r\n"
    )
    assert b"trace" not in request.outgoing
    assert request.traceparent == b""


def test_requests_that_share_a_client_id_can_be_told_apart():
    reader = RequestReader(make_peer(), LIMITS, RequestIdGenerator(random.Random(1)))
    heads = [reader.read(head([(b"X-Request-Id", b"mine")]) + b"\r\n").outgoing for _ in range(2)]
    assert len({value for one in heads for value in get_header_values(one, b"x-lb-request-id")}) == 2


def test_a_valid_traceparent_passes_unchanged() -> None:
    ids = RequestIdGenerator(random.Random(1), sample=0)
    for given in (
        VALID,
        VALID[:-2] + b"00",
        b"01" + VALID[2:],
        b"cc" + VALID[2:] + b"-and-more",
    ):
        assert get_incoming_traceparent(head([(b"traceparent", given)])) == given
        assert identify(ids, "mine", given) == ("mine", given)


@pytest.mark.parametrize(
    "malformed",
    [
        b"",
        VALID.upper(),
        VALID[:-1],
        VALID + b"-",
        VALID + b"-01",
        VALID + b"1",
        VALID.replace(b"-", b"_"),
        b"ff" + VALID[2:],
        b"0" + VALID[2:],
        b"01" + VALID[2:] + b"2",
        VALID.replace(TRACE, b"0" * 32),
        VALID.replace(PARENT, b"0" * 16),
        VALID.replace(PARENT, PARENT[1:]),
        VALID + b", " + VALID,
    ],
)
def test_ignores_malformed_traceparent(malformed: bytes) -> None:
    assert get_incoming_traceparent(head([(b"traceparent", malformed)])) == b""


def test_ignores_duplicate_traceparent() -> None:
    assert get_incoming_traceparent(head([(b"traceparent", VALID), (b"traceparent", VALID)])) == b""
    assert get_incoming_traceparent(head([])) == b""


@pytest.mark.slow
def test_respects_sample_rate() -> None:
    for sample in (0.0, 0.1, 1.0):
        ids = RequestIdGenerator(random.Random(1), sample, spans=True)
        recorded = sum(identify(ids, "", b"")[1].endswith(b"-01") for _ in range(10_000))
        assert abs(recorded - 10_000 * sample) < 200


@pytest.mark.parametrize(
    ("sent", "passed_on"), [(b"01", b"01"), (b"03", b"03"), (b"ff", b"03"), (b"02", b"02")]
)
def test_own_span_keeps_trace_flags(sent: bytes, passed_on: bytes) -> None:
    """W3C Trace Context Level 2: the lowest two bits have a meaning."""
    _, trace = identify(RequestIdGenerator(random.Random(1), spans=True), "mine", VALID[:-2] + sent)
    assert (trace[3:35], trace[-2:]) == (TRACE, passed_on)
