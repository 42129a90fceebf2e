"""A replica is not blamed for a single bad key, and one that fails every key still is."""

import asyncio

import pytest

from loadbalancer.cli.follow.status_render import list_avoided
from loadbalancer.fleet.api_views import describe_fleet
from loadbalancer.routing.penalty import PENALTY_SECONDS
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import advance_time
from tests.support.fleet.site import NEVER, QUICK, running_site

BY_PATH = {"hash_on": "path"}


def fail_bad_pages(_, path):
    return (0.001, 500) if "bad" in path else QUICK


@pytest.mark.virtual_time
async def test_broken_page_ejects_no_replica_but_counts_as_failures():
    async with running_site(fail_bad_pages, proxy=BY_PATH) as site:
        good, broken = site.list_paths_of_suspect("/page"), site.list_paths_of_suspect("/bad")
        await asyncio.gather(site.visit(10, good, rate=2), site.visit(10, broken[:1], rate=10))

        assert site.events("ejected") == []
        assert site.suspect.failures == 100


@pytest.mark.virtual_time
async def test_second_broken_page_is_not_excused():
    async with running_site(fail_bad_pages, proxy=BY_PATH) as site:
        good, broken = site.list_paths_of_suspect("/page"), site.list_paths_of_suspect("/bad")
        await asyncio.gather(site.visit(4, good, rate=2), site.visit(4, broken[:2], rate=10))

        assert site.events("ejected")[0] == "Server-2"


@pytest.mark.wording
@pytest.mark.parametrize("keys", [1, 2, 4, 20])
@pytest.mark.virtual_time
async def test_reason_counts_every_failed_request(keys):
    async with running_site(lambda *_: QUICK, proxy=BY_PATH, eject=60) as site:
        paths = site.list_paths_of_suspect("/page")[:keys]
        await site.visit(2, paths, patience=0.1)

        site.behave = lambda is_suspect, _: (0.001, 500) if is_suspect else QUICK
        failures = await site.visit(20, paths, rate=2)
        (reason,) = [reason for event, _, reason in site.recorder.lines if event == "ejected"]
        assert f"after {failures} failed requests in a row" in reason


@pytest.mark.parametrize("symptom", [(0.001, 429), (0.001, 500), NEVER], ids=str)
@pytest.mark.virtual_time
async def test_one_client_does_not_idle_its_replica(symptom):
    async with running_site(lambda _, path: symptom if path == "/api" else QUICK) as site:
        await site.visit(2, rate=10, patience=0.1)
        header = f"X-Request-Id: {site.list_paths_of_suspect('client')[0]}\r\n"
        for _ in range(8):
            await site.request("GET /api", header, patience=0.1)

        before = site.suspect.successes
        await site.visit(9, rate=10, patience=0.1)
        assert site.events("ejected") == []
        assert site.suspect.successes - before >= 10


@pytest.mark.parametrize(("keys", "max_failures"), [(20, 6), (2, 6), (1, 26)])
@pytest.mark.virtual_time
async def test_replica_that_fails_all_its_keys_is_ejected(keys, max_failures):
    async with running_site(lambda *_: QUICK, proxy=BY_PATH, eject=60) as site:
        paths = site.list_paths_of_suspect("/page")[:keys]
        await site.visit(2, paths, patience=0.1)

        site.behave = lambda is_suspect, _: (0.001, 500) if is_suspect else QUICK
        assert await site.visit(20, paths, rate=2) <= max_failures
        assert site.events("ejected") == ["Server-2"]


@pytest.mark.parametrize(("header", "status"), [("", b"302"), ("X-Request-Id: a\r\n", b"200")])
@pytest.mark.virtual_time
async def test_redirect_of_a_hedge_wins_only_without_a_key(header, status):
    responses = [(1, 200), (0.01, 302)]
    async with running_site(lambda *_: responses.pop(0), proxy={"hedge_after": 0.2}) as site:
        assert (await site.request(header=header)).split()[1] == status
        assert not responses


@pytest.mark.parametrize(
    ("symptom", "reason"), [((0.001, 500), "failures"), ((0.001, 429), "rate_limits"), (NEVER, "unanswered")]
)
@pytest.mark.virtual_time
async def test_operator_sees_why_a_replica_is_avoided(symptom, reason):
    async with running_site(lambda is_suspect, _: symptom if is_suspect else QUICK) as site:
        metrics = ServiceMetrics()
        metrics.attach_pool(site.pool.describe_gauges, list)
        await site.visit(6, rate=10)

        replicas = describe_fleet(site.pool.replica_set)["replicas"]
        assert [replica["avoided"] for replica in replicas] == [None, reason, None]
        assert [line.partition(":")[0] for line in list_avoided(replicas)] == ["Server-2"]
        assert metrics.registry.get_sample_value(
            "lb_replica_avoided", {"replica": "Server-2", "reason": reason}
        )

        await advance_time(PENALTY_SECONDS)
        assert site.pool.describe_gauges().avoided == {}


@pytest.mark.virtual_time
async def test_round_robin_avoids_nobody():
    async with running_site(
        lambda is_suspect, _: (0.001, 429) if is_suspect else QUICK, "round-robin"
    ) as site:
        assert await site.visit(3) == 5
        assert site.pool.describe_gauges().avoided == {}


@pytest.mark.virtual_time
async def test_late_429s_of_one_key_cause_no_penalty_after_its_hedge_has_won():
    async with running_site(
        lambda is_suspect, _: (0.5, 429) if is_suspect else QUICK, proxy=BY_PATH | {"hedge_after": 0.2}
    ) as site:
        assert await site.visit(4, site.list_paths_of_suspect("/api")[:1], rate=1) == 0
        assert site.suspect.successes == 4
        assert site.suspect.penalty is None
