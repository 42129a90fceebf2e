"""Request records cover every attempt and do not depend on packet boundaries."""

from dataclasses import fields, replace
from typing import Any, cast

import pytest
from opentelemetry.proto.trace.v1.trace_pb2 import ScopeSpans

from loadbalancer.proxy.message.strip_prefix import StripPrefix
from loadbalancer.proxy.services.request_recorder import RequestRecorder
from loadbalancer.proxy.services.router import Router, ServiceRoute
from loadbalancer.telemetry.request_record import RequestRecord
from loadbalancer.telemetry.spans import SpanBuilder
from tests.support.proxy.rig import CLIENT, ProxyRig, proxy_rig

OTLP = "http://collector:4318"
REQUEST = (
    b"POST /a?b=1 HTTP/1.1\r\nHost: shop.example\r\nUser-Agent: tests\r\nReferer: http://x/\r\n"
    b"traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\n"
    b"X-Request-Id: made-up\r\nContent-Length: 5\r\n\r\nhello"
)
GET = b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
RESPONSE = b"HTTP/1.1 201 Created\r\nContent-Length: 7\r\n\r\ncreated"
CHUNKED_RESPONSE = b"HTTP/1.1 201 Created\r\nTransfer-Encoding: chunked\r\n\r\n7\r\ncreated\r\n0\r\n\r\n"


class RecordSink(list[RequestRecord]):
    """Collects the records that would be exported as traces."""

    add = list.append


def capture_records(fast: ProxyRig) -> RecordSink:
    """Return a list that collects the proxy's request records."""
    kept = RecordSink()
    fast.server.accounting.recorder = RequestRecorder(None, cast(Any, kept))
    return kept


def stable_fields(record: RequestRecord) -> dict[str, object]:
    """Return the fields that do not depend on time."""
    names = {field.name for field in fields(record)} - {"started_at", "seconds", "timeline"}
    return {name: getattr(record, name) for name in names}


@pytest.mark.parametrize(
    "answer", [[RESPONSE], [RESPONSE[:30], RESPONSE[30:]], [RESPONSE[:-3], RESPONSE[-3:]], [CHUNKED_RESPONSE]]
)
async def test_record_is_independent_of_packet_splits(answer: list[bytes]) -> None:
    async with proxy_rig() as proxy:
        kept = capture_records(proxy)
        for parts in ([REQUEST], [REQUEST[:20], REQUEST[20:]]):
            replica, client = proxy.add_idle_connection(), proxy.connect_client()
            for part in parts:
                client.send(part)
            for part in answer:
                replica.send(part)
            client.disconnect()
    whole, parted = kept
    assert stable_fields(whole) == stable_fields(parted)
    assert (whole.method, whole.target, whole.version, whole.client) == ("POST", "/a?b=1", "1.1", CLIENT)
    assert (whole.host, whole.user_agent, whole.referer) == (b"shop.example", b"tests", b"http://x/")
    assert (whole.bytes_received, whole.bytes_sent, whole.status, whole.replica) == (5, 7, 201, "S1")
    assert whole.client_traceparent == whole.traceparent != b""


@pytest.mark.parametrize("parts", [[GET], [GET[:9], GET[9:]]], ids=["whole", "parted"])
async def test_every_attempt_is_recorded(parts: list[bytes]) -> None:
    async with proxy_rig(2, otlp=OTLP) as proxy:
        kept = capture_records(proxy)
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        proxy.upstreams[1].acquire()  # so that the first replica is not full
        for part in parts:
            client.send(part)
        first = next((wire for wire in proxy.upstream_transports if wire.written), None)
        if first is None:
            await proxy.settle()
            first = next(wire for wire in proxy.upstream_transports if wire.written)
        first.disconnect()
        await proxy.settle()
        second = next(wire for wire in proxy.upstream_transports if wire.written and wire is not first)
        second.send(RESPONSE)
        client.disconnect()
        proxy.upstreams[1].release()
        del replica
    [record] = kept
    assert record.timeline is not None
    failed, response = record.timeline.attempts
    assert failed.error
    assert failed.failed_at is not None
    assert (response.error, response.status, record.replica) == ("", 201, response.replica)
    assert response.connecting is not None, "a new connection was made"


@pytest.mark.parametrize(("prefix", "asked"), [(None, "/api/a?b=1"), (StripPrefix("/api"), "/a?b=1")])
async def test_attempt_span_has_upstream_url(prefix: StripPrefix | None, asked: str) -> None:
    async with proxy_rig(otlp=OTLP) as proxy:
        kept = capture_records(proxy)
        proxy.server.router = Router([(ServiceRoute(), replace(proxy.service, strip_prefix=prefix))])
        replica, client = proxy.add_idle_connection(), proxy.connect_client()
        client.send(GET.replace(b"/a", b"/api/a?b=1"))
        replica.send(RESPONSE)
        client.disconnect()
    told = [
        {one.key: one.value.string_value for one in span.attributes}
        for span in ScopeSpans.FromString(SpanBuilder(0.0, lambda: bytes(8)).encode_spans(kept[0])).spans
    ]
    assert told[0]["url.path"] == "/api/a"
    assert [one["url.full"] for one in told if "url.full" in one] == [f"http://127.0.0.1:1{asked}"]
