"""Few requests are lost to replicas that fail at once, even if they cannot be ejected."""

import pytest

from tests.support.fleet.fakes import run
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
