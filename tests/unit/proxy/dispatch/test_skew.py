"""Skew protection in the proxy: which requests are tried on another version, and what is counted."""

from dataclasses import replace

import pytest

from loadbalancer.proxy.dispatch.skew import MAX_HELD_BYTES, SkewRetry, pick_fallback
from loadbalancer.routing.upstream import Upstream
from tests.support.fleet.fakes import make_snapshot
from tests.support.proxy.rig import proxy_rig
from tests.support.proxy.skew import GET, respond, response, send_in_rollout


@pytest.mark.parametrize("lane", ["fast", "asgi"])
@pytest.mark.parametrize(
    ("status", "expected"), [(200, b"other"), (403, b"other"), (404, b"first"), (500, b"first")]
)
async def test_404_is_tried_once_on_the_other_version(lane: str, status: int, expected: bytes) -> None:
    async with proxy_rig(3, lane=lane) as rig:
        client = await send_in_rollout(rig)
        await respond(rig, response(404, b"first")[:-2], b"st")
        assert client.written == b""
        await respond(rig, response(status, b"other"))
        assert client.written.startswith(b"HTTP/1.1 %d" % (404 if expected == b"first" else status))
        assert client.written.endswith(b"\r\n\r\n" + expected)
        assert [wire.closed for wire in rig.upstream_transports] == [False, status == 500]
        assert [(one.successes, one.failures) for one in rig.upstreams] == [(1, 0), (0, 0), (0, 0)]
        assert rig.server.accounting.metrics.counters.retries == {"skew": 1}
        assert rig.server.accounting.metrics.response_count == 1
        client.disconnect()


async def test_optional_upgrade_is_tried_on_the_other_version() -> None:
    async with proxy_rig(2) as rig:
        client = await send_in_rollout(rig, GET[:-2] + b"Connection: Upgrade\r\nUpgrade: TLS/1.2\r\n\r\n")
        await respond(rig, response(404, b"first"))
        assert client.written == b""
        await respond(rig, response(200, b"other"))
        assert client.written.endswith(b"\r\n\r\nother")


@pytest.mark.parametrize("sent", [b"", response(200, b"other")[:-2]], ids=["nothing", "part"])
async def test_client_gets_the_404_if_the_other_version_breaks(sent: bytes) -> None:
    async with proxy_rig(2) as rig:
        client = await send_in_rollout(rig)
        await respond(rig, response(404, b"first"))
        await respond(rig, *filter(None, [sent]))
        rig.upstream_transports[-1].disconnect()
        await rig.settle()
        assert client.written.startswith(b"HTTP/1.1 404")
        assert client.written.endswith(b"first")
        assert [one.failures for one in rig.upstreams] == [0, 0]


async def test_client_gets_the_404_if_the_other_version_refuses() -> None:
    async with proxy_rig(3) as rig:
        client = await send_in_rollout(rig)
        rig.refuses_connections = True
        await respond(rig, response(404, b"first"))
        await rig.settle()
        assert client.written.endswith(b"first")
        assert rig.server.accounting.metrics.counters.retries == {"skew": 2}


async def test_client_may_disconnect_during_the_second_attempt() -> None:
    async with proxy_rig(2) as rig:
        client = await send_in_rollout(rig)
        await respond(rig, response(404, b"first"))
        client.disconnect(ConnectionResetError())
        await rig.settle()
        assert rig.upstream_transports[-1].closed


@pytest.mark.parametrize(
    ("request_bytes", "not_found"),
    [
        (GET.replace(b"GET", b"DELETE"), response(404, b"first")),
        (GET[:-2] + b"Content-Length: 1\r\n\r\nx", response(404, b"first")),
        (GET[:-2] + b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n", response(404, b"first")),
        (GET, b"HTTP/1.1 404 X\r\nContent-Length: %d\r\n\r\nfirst" % (MAX_HELD_BYTES + 1)),
    ],
    ids=["unsafe", "body", "upgrade", "long"],
)
async def test_other_404s_are_relayed(request_bytes: bytes, not_found: bytes) -> None:
    async with proxy_rig(2) as rig:
        client = await send_in_rollout(rig, request_bytes)
        await respond(rig, not_found)
        assert client.written.endswith(b"first")
        assert len(rig.upstream_transports) == 1
        client.disconnect(ConnectionResetError())


async def test_sticky_session_stays_with_the_first_replica() -> None:
    async with proxy_rig(2, sticky="seat") as rig:
        client = await send_in_rollout(rig, GET.replace(b"GET", b"HEAD"))
        await respond(rig, response(404, b""))
        await respond(rig, response(200, b""))
        assert client.written.startswith(b"HTTP/1.1 200")
        assert b"set-cookie" not in client.written


def test_prefers_the_same_replica_and_respects_limits() -> None:
    first = Upstream("S1", 1, "a", 1, version=2)
    other, same = Upstream("S2", 2, "b", 1, version=1), Upstream("S1", 1, "c", 1, version=1)
    snapshot = replace(make_snapshot([first, other]), fallbacks=(first, other, same), limit=2)
    same.acquire()
    assert pick_fallback(snapshot, first, [2], []) is same
    assert pick_fallback(snapshot.pause(1.0), first, [2], []) is None
    same.acquire()
    assert pick_fallback(snapshot, first, [2], []) is other
    other.share = 0.0
    assert pick_fallback(snapshot, first, [2], []) is None


@pytest.mark.parametrize(("responds", "expected"), [(False, ["S2", "S3", "S4"]), (True, ["S2", "S4"])])
def test_each_version_responds_once_within_three_attempts(responds: bool, expected: list[str]) -> None:
    first, *others = [Upstream(f"S{n}", n, "fake", n, version=n // 2) for n in range(1, 6)]
    snapshot = replace(make_snapshot([first]), fallbacks=(first, *others))
    skew, asked = SkewRetry(first), []

    while len(asked) < 10 and (upstream := skew.pick(snapshot)) is not None:
        asked.append(upstream.hostname)
        skew.record_attempt(upstream)
        if responds:
            skew.record_response(upstream)

    assert asked == expected
