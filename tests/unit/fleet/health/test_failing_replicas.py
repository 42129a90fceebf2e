"""Few requests are lost to replicas that fail at once, even if they cannot be ejected."""

import asyncio

import pytest

from tests.support.fleet.fakes import advance_time, now, run, scenario
from tests.support.fleet.site import running_site


@pytest.mark.parametrize("header", ["", "X-Request-Id: {number:032}\r\n"], ids=["no ID", "one-time ID"])
@pytest.mark.parametrize("status", [500, 429])
def test_the_only_working_replica_gets_the_requests_until_the_others_recover(status, header):
    def behave(is_working, _):
        return (1, 200) if is_working else (0.001, status)

    async def body():
        async with running_site(behave) as site:
            assert await site.visit(10, rate=30, header=header) <= 20
            assert status == 500 or site.events("ejected") == []

            site.behave = lambda *_: (1, 200)
            assert await site.visit(12, rate=20) == 0
            assert [upstream.successes > 10 for upstream in site.fleet.snapshot.upstreams] == [True] * 3

    run(body())


@scenario
async def test_successes_from_before_the_fault_end_no_penalty():
    def behave(is_working, _):
        return (1, 200) if is_working or now() < 2 else (0.001, 500)

    async with running_site(behave) as site:
        assert await site.visit(4, rate=60) <= 14


@scenario
async def test_failing_page_leaves_the_load_of_slow_pages_even():
    async with running_site(lambda _, path: (0.001, 429) if path == "/bad" else (2, 200)) as site:
        visits = asyncio.gather(site.visit(10, rate=15), site.visit(10, ["/bad"], rate=10))
        peak = 0
        for _ in range(40):
            await advance_time(0.25)
            peak = max(peak, *[upstream.in_flight for upstream in site.fleet.snapshot.upstreams])

        assert (await visits)[0] == 0
        assert peak <= 20, "twice the mean"
