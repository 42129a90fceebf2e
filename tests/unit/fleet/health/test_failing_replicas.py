"""Few requests are lost to replicas that fail at once, even if they cannot be ejected."""

import asyncio

import pytest

from tests.support.fleet.fakes import advance_time, now
from tests.support.fleet.site import running_site


@pytest.mark.slow
@pytest.mark.parametrize("header", ["", "X-Request-Id: {number:032}\r\n"], ids=["no ID", "one-time ID"])
@pytest.mark.parametrize("status", [500, 429])
@pytest.mark.virtual_time
async def test_the_only_working_replica_gets_the_requests_until_the_others_recover(status, header):
    def behave(is_working, _):
        return (1, 200) if is_working else (0.001, status)

    async with running_site(behave) as site:
        assert await site.visit(10, rate=30, header=header) <= 20
        assert status == 500 or site.events("ejected") == []

        site.behave = lambda *_: (1, 200)
        assert await site.visit(12, rate=20) == 0
        assert [upstream.successes > 10 for upstream in site.pool.snapshot.upstreams] == [True] * 3


@pytest.mark.virtual_time
async def test_successes_from_before_the_fault_end_no_penalty():
    def behave(is_working, _):
        return (1, 200) if is_working or now() < 2 else (0.001, 500)

    async with running_site(behave) as site:
        assert await site.visit(4, rate=60) <= 14


@pytest.mark.virtual_time
async def test_failing_page_leaves_the_load_of_slow_pages_even():
    async with running_site(lambda _, path: (0.001, 429) if path == "/bad" else (2, 200)) as site:
        visits = asyncio.gather(site.visit(10, rate=15), site.visit(10, ["/bad"], rate=10))
        peak = 0
        for _ in range(40):
            await advance_time(0.25)
            peak = max(peak, *[upstream.in_flight for upstream in site.pool.snapshot.upstreams])

        assert (await visits)[0] == 0
        assert peak <= 20, "twice the mean"


@pytest.mark.parametrize("status", [500, None], ids=["error", "closed connection"])
@pytest.mark.virtual_time
async def test_retries_of_a_broken_page_eject_and_starve_no_replica(status):
    def behave(_, path):
        return (0.001, status) if path == "/bad" else (0.01, 200)

    async with running_site(behave, proxy={"retry_on": (500,)}) as site:
        await asyncio.gather(site.visit(40, rate=4), site.visit(40, ["/bad"], rate=2))

        assert site.events("ejected") == []
        assert sum(upstream.failures for upstream in site.pool.snapshot.upstreams) == 80
        assert min(upstream.successes for upstream in site.pool.snapshot.upstreams) >= 20


@pytest.mark.parametrize("status", [500, 429])
@pytest.mark.virtual_time
async def test_broken_page_does_not_hide_a_failing_replica(status):
    def behave(is_suspect, path):
        return (0.001, status) if is_suspect or path == "/bad" else (0.3, 200)

    async with running_site(behave) as site:
        failed, _ = await asyncio.gather(site.visit(20, rate=15), site.visit(20, ["/bad"], rate=3))
        assert failed <= 20, "without steering, it would fail at least 100"
