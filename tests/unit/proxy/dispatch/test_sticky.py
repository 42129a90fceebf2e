"""Sticky session cookies, and pausing requests."""

import asyncio
import random

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.errors import PausedError, UpstreamRefusedError
from loadbalancer.proxy.dispatch.dispatcher import Dispatcher
from loadbalancer.proxy.dispatch.retry import RetryBudget
from loadbalancer.proxy.dispatch.retry_state import RetryState
from loadbalancer.proxy.dispatch.sticky import MAX_COOKIE_VALUES, StickyCookie, compute_cookie_value
from loadbalancer.proxy.message.raw_head import Header, parse_headers
from loadbalancer.proxy.message.raw_head import format_headers as written
from loadbalancer.routing.snapshot import snapshot_maker
from loadbalancer.routing.upstream import Upstream
from loadbalancer.snapshot_publisher import SnapshotPublisher
from tests.support.assertions import expect_error
from tests.support.fleet.fakes import advance_time, now

VALUE = compute_cookie_value("S1").decode()


def upstreams(count: int = 3) -> list[Upstream]:
    return [Upstream(f"S{number}", number, "fake", number) for number in range(1, count + 1)]


make_snapshot = snapshot_maker("consistent-hash", "default", 1.25, random.Random(1))


def sticky_router(source: SnapshotPublisher, size: int = 10) -> Dispatcher:
    return Dispatcher(source, RetryBudget(now), 2.0, size, StickyCookie("seat"))


def make_publisher(*members: Upstream) -> SnapshotPublisher:
    return SnapshotPublisher(make_snapshot(members), lambda: True)


def make_head(headers: list[Header]) -> bytes:
    return b"GET / HTTP/1.1\r\n" + written(headers)


def make_retry_state(key: str, headers: list[Header]) -> RetryState:
    return RetryState(key, StickyCookie("seat").extract_values(make_head(headers)))


def cookies(router: Dispatcher, route: RetryState, upstream: Upstream, scheme: str) -> list[Header]:
    """Return the headers that a response gets."""
    return parse_headers(router.add_response_headers(route, upstream, scheme, b"HTTP/1.1 200 OK\r\n"))


def cookie(hostname: str) -> list[tuple[bytes, bytes]]:
    return [(b"cookie", b"seat=" + compute_cookie_value(hostname))]


@pytest.mark.parametrize(
    ("lines", "values"),
    [
        ([f"seat={VALUE}"], [VALUE]),
        ([f'a=1; seat="{VALUE}"; b=2'], [VALUE]),
        ([f"seat=x; seat={VALUE};seat={VALUE}"], [VALUE, VALUE]),
        (["a=1", f"seat={VALUE}"], [VALUE]),
        ([f"myseat={VALUE}; seatx={VALUE}; Seat={VALUE}"], []),
        ([f"a=seat={VALUE}"], []),
        ([f"seat={VALUE}0", f"seat={VALUE.upper()}", f"seat={VALUE} x", "seat", "seat=", ";;;"], []),
    ],
)
def test_parses_cookie_values(lines: list[str], values: list[str]) -> None:
    sticky = StickyCookie("seat")
    expected = [value.encode() for value in values]
    head = "GET / HTTP/1.1\r\nHost: x\r\n" + "".join(f"Cookie: {line}\r\n" for line in lines) + "X: y\r\n\r\n"
    assert sticky.extract_values(head.encode()) == expected


def test_limits_cookie_values() -> None:
    assert (
        len(
            StickyCookie("seat").extract_values(
                make_head([(b"cookie", b"; ".join([b"seat=" + VALUE.encode()] * 99))])
            )
        )
        == MAX_COOKIE_VALUES
    )


def test_cookie_name_is_matched_literally() -> None:
    assert StickyCookie("a.b*").extract_values(
        make_head([(b"cookie", f"axb={VALUE}; a.b*={VALUE}".encode())])
    ) == [VALUE.encode()]


async def test_affinity_ignores_load() -> None:
    one, two, three = members = upstreams()
    router = sticky_router(make_publisher(*members))
    for _ in range(50):
        route = make_retry_state("key", cookie("S2"))
        assert router.pick_first(route) is two
        two.acquire()
        assert cookies(router, route, two, "http") == []
    assert {router.pick_first(make_retry_state(f"key {number}", [])) for number in range(100)} == {one, three}


async def test_sets_cookie_without_valid_affinity() -> None:
    one, two, three = upstreams()
    source = make_publisher(one, two)
    router = sticky_router(source)
    for headers in ([], cookie("S3"), cookie("unknown")):
        route = make_retry_state("key", headers)
        picked = router.pick_first(route)
        assert picked in (one, two)
        assert picked is not None
        name, value = cookies(router, route, picked, "http")[0]
        assert (name, value.split(b";")[0]) == (
            b"set-cookie",
            b"seat=" + compute_cookie_value(picked.hostname),
        )
        assert b"Secure" not in value
        assert cookies(router, route, picked, "https")[0][1].endswith(b"; SameSite=Lax; Secure")
    source.publish(make_snapshot([one, two, three]))
    assert router.pick_first(make_retry_state("key", cookie("S3"))) is three


async def test_first_usable_cookie_wins() -> None:
    one, two, _ = upstreams()
    router = sticky_router(make_publisher(one, two))
    headers = [*cookie("S3"), *cookie("S2"), *cookie("S1")]
    assert router.pick_first(make_retry_state("key", headers)) is two


async def test_failover_keeps_cookie() -> None:
    one, two, three = upstreams()
    source = make_publisher(one, two, three)
    router = sticky_router(source)
    route = make_retry_state("key", cookie("S1"))
    assert router.pick_first(route) is one
    assert router.should_retry(route, one, UpstreamRefusedError("refused"), is_retryable=True)
    another = router.pick(route)
    assert another in (two, three)
    assert another is not None
    assert cookies(router, route, another, "http") == []
    source.publish(make_snapshot([two, three]))
    assert cookies(router, route, another, "http") != [], "its replica has left the rotation meanwhile"


async def test_replacement_keeps_affinity() -> None:
    old, other, _ = upstreams()
    source = make_publisher(old, other)
    router = sticky_router(source)
    assert router.pick_first(make_retry_state("key", cookie("S1"))) is old
    new = Upstream("S1", 1, "fake", 7)
    source.publish(make_snapshot([new, other]))
    route = make_retry_state("key", cookie("S1"))
    assert router.pick_first(route) is new
    assert cookies(router, route, new, "http") == []
    assert cookies(router, route, old, "http") == [], "an answer of the old one is of the same hostname"


async def test_zero_share_replica_loses_affinity() -> None:
    one, two, three = members = upstreams()
    router = sticky_router(make_publisher(*members))
    one.share = 0.5
    assert router.pick_first(make_retry_state("key", cookie("S1"))) is one, (
        "an overloaded replica keeps its clients"
    )
    one.share = 0.0
    route = make_retry_state("key", cookie("S1"))
    another = router.pick_first(route)
    assert another in (two, three)
    assert another is not None
    assert cookies(router, route, another, "http") != []


# Pausing requests


@pytest.mark.virtual_time
async def test_pause_holds_requests_until_it_expires() -> None:
    one, two, _ = upstreams()
    source, over = make_publisher(one), []
    router = sticky_router(source)
    source.pause(now() + 10, lambda: over.append(now()))
    assert router.pick_first(RetryState("key")) is None
    assert router.pick_first(make_retry_state("key", cookie("S1"))) is None
    waiting = asyncio.create_task(router.wait_for_upstream(RetryState("key")))
    await advance_time(5)
    source.publish(make_snapshot([two]))
    assert source.snapshot.paused, "a change of the fleet does not end the pause"
    await advance_time(4.9)
    assert not waiting.done()
    begun = now()
    assert await waiting is two
    assert now() - begun == pytest.approx(0.1, abs=0.02)
    assert len(over) == 1


@pytest.mark.virtual_time
async def test_resume_cancels_pause_timer() -> None:
    source, over = make_publisher(*upstreams(1)), []
    source.pause(now() + 10, lambda: over.append(1))
    source.resume()
    assert not source.snapshot.paused
    source.pause(now() + 30, lambda: over.append(2))
    await advance_time(20)
    assert source.snapshot.paused, "the timer of the first pause has no effect"
    await advance_time(11)
    assert (source.snapshot.paused, over) == (False, [2])


@pytest.mark.virtual_time
async def test_pause_does_not_count_toward_queue_timeout() -> None:
    source = make_publisher()
    router = sticky_router(source)
    waiting = asyncio.create_task(router.wait_for_upstream(RetryState("key")))
    await advance_time(1.5)
    source.pause(now() + 10)
    await advance_time(10.2)
    source.publish(make_snapshot(upstreams(1)))
    assert (await waiting).hostname == "S1"


@pytest.mark.virtual_time
async def test_stale_retry_waits_for_pause() -> None:
    one, two, _ = upstreams()
    source = make_publisher(one, two)
    router = sticky_router(source)
    route = RetryState("key")
    route.preferred = one
    source.pause(now() + 1)
    assert router.pick(route) is None
    assert await router.wait_for_upstream(route) is one


@pytest.mark.virtual_time
async def test_pause_queue_is_bounded_and_sets_retry_after() -> None:
    source = make_publisher(*upstreams(1))
    router = sticky_router(source, size=2)
    source.pause(now() + 8.5)
    waiting = [asyncio.create_task(router.wait_for_upstream(RetryState("key"))) for _ in range(2)]
    await advance_time(0.1)
    with expect_error(PausedError, ErrorCode.PAUSED, "2") as refused:
        await router.wait_for_upstream(RetryState("key"))
    assert refused.value.headers == (("Retry-After", "9"),)
    source.resume()
    assert [upstream.hostname for upstream in await asyncio.gather(*waiting)] == ["S1", "S1"]


@pytest.mark.virtual_time
async def test_retry_during_pause_reports_pause() -> None:
    source = make_publisher(*upstreams(1))
    router = sticky_router(source)
    source.pause(now() + 1)
    waiting = asyncio.create_task(
        router.wait_for_upstream(RetryState("key"), UpstreamRefusedError("refused"))
    )
    await advance_time(0.5)
    source.pause(now() + 60)
    with pytest.raises(PausedError):
        await waiting
