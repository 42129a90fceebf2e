"""A key from the client stays on its replica until that replica is busy."""

import random
import uuid

import pytest

from loadbalancer.routing.penalty import PenaltyCause
from loadbalancer.routing.snapshot import snapshot_maker
from tests.support.proxy.rig import TRACE, parse_request, proxy_rig

ALICE = b"X-Request-Id: alice\r\n"


async def route(requests: int, header: bytes, hash_on: str = "request-id", limit: int = 0) -> list[int]:
    """Route equal, overlapping requests to three replicas, and return their counts in ascending order."""
    async with proxy_rig(3, hash_on=hash_on) as proxy:
        make_snapshot = snapshot_maker("consistent-hash", "default", 1.25, random.Random(1), limit)
        proxy.source.publish(make_snapshot(proxy.upstreams))
        picked = []
        for _ in range(requests):
            request = parse_request(b"GET /?user=alice HTTP/1.1\r\nHost: x\r\n%b\r\n" % header)
            upstream = proxy.service.dispatcher.pick_first(proxy.service.prepare_request(request))
            assert upstream is not None
            upstream.acquire()
            picked.append(upstream)
        for upstream in picked:
            upstream.release()
        return sorted(map(picked.count, proxy.upstreams))


@pytest.mark.parametrize(
    ("hash_on", "header"),
    [
        ("request-id", ALICE),
        ("cookie:user", b"Cookie: user=alice\r\n"),
        ("cookie:missing", ALICE),
        ("header:user", b"User: alice\r\n"),
        ("query:user", b""),
        ("path", b""),
        ("client-ip", b""),
    ],
)
async def test_six_requests_reach_one_replica(hash_on: str, header: bytes) -> None:
    assert await route(6, header, hash_on) == [0, 0, 6]


async def test_hot_key_spills() -> None:
    assert await route(9, ALICE) == [0, 1, 8]
    assert max(await route(200, ALICE)) == 84  # ⌈1.25 × 200 / 3⌉


async def test_max_concurrency_still_applies() -> None:
    assert await route(6, ALICE, limit=2) == [2, 2, 2]


@pytest.mark.parametrize("hash_on", ["request-id", "cookie:missing"])
@pytest.mark.parametrize("header", [b"", b"X-Request-Id:\r\n", b"traceparent: %b\r\n" % TRACE])
async def test_generated_ids_keep_the_tight_bound(hash_on: str, header: bytes) -> None:
    # The rig generates the same ID for every request.
    assert await route(2, header, hash_on) == [0, 1, 1]


async def test_repeated_uuid_stays_on_one_replica() -> None:
    assert await route(6, b"X-Request-Id: %b\r\n" % str(uuid.UUID(int=1)).encode()) == [0, 0, 6]


async def test_new_long_id_reaches_its_owner_in_spite_of_the_failures_of_others() -> None:
    async with proxy_rig(3) as proxy:
        make_snapshot = snapshot_maker("consistent-hash", "default", 1.25, random.Random(1))
        proxy.source.publish(make_snapshot(proxy.upstreams))
        proxy.upstreams[0].acquire()
        for _ in range(20):
            proxy.upstreams[1].add_penalty(float, PenaltyCause.FAILURES)

        for key in (f"{number:032x}" for number in range(60)):
            request = parse_request(f"GET / HTTP/1.1\r\nHost: x\r\nX-Request-Id: {key}\r\n\r\n".encode())
            picked = proxy.service.dispatcher.pick_first(proxy.service.prepare_request(request))
            assert picked.number == proxy.source.snapshot.ring.owner(key)
        proxy.upstreams[0].release()
