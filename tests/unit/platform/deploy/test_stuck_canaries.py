"""A version that leaves requests unanswered is rolled back, unless the old one does so too.

The real proxy serves a simulated fleet, in virtual time.
"""

import math

import pytest

from loadbalancer.platform.deploy.request import DeploymentRequest
from tests.support.fleet.deployments import get_stage
from tests.support.fleet.fakes import advance_time, now, run, wait_until
from tests.support.fleet.visited_service import visited_service

pytestmark = pytest.mark.slow

NEVER, QUICK = math.inf, 0.02


def deploy(get_delay, **options):
    """Deploy version 2 under load, and return the last stage and the seconds that it took."""
    result = []

    async def body():
        async with visited_service(get_delay, **options) as (service, _):
            await advance_time(30)
            started_at = now()
            await service.deployer.deploy(DeploymentRequest(bake=30))
            await wait_until(lambda: not service.deployer.is_running, within=400)
            result.extend([get_stage(service), now() - started_at])

    run(body())
    return result


@pytest.mark.parametrize("every", [1, 3], ids=["all pages", "some pages"])
@pytest.mark.parametrize(
    "options", [{}, {"replicas": 1}, {"patience": 45}, {"hash_on": "path"}, {"hedge_after": 0.5}], ids=str
)
def test_canary_that_hangs_is_rolled_back(options, every):
    def get_delay(upstream, page):
        return NEVER if upstream.version == 2 and page % every == 0 else QUICK

    assert deploy(get_delay, **options)[0] == "rolled-back"


@pytest.mark.parametrize(
    ("get_delay", "options"),
    [
        pytest.param(lambda _, page: 0.3 if page % 5 else QUICK, {"patience": 0.1}, id="type-ahead"),
        pytest.param(
            lambda upstream, page: 0.3 if upstream.version == 2 and page % 2 else QUICK,
            {"patience": 0.1},
            id="type-ahead with a slower version",
        ),
        pytest.param(lambda _, page: NEVER if page % 5 else QUICK, {}, id="abandoned polls"),
        pytest.param(
            lambda _, page: NEVER if page % 5 else QUICK, {"replicas": 1}, id="polls on one replica"
        ),
        pytest.param(lambda _, page: QUICK if page % 20 else NEVER, {}, id="a few polls"),
        pytest.param(lambda _, page: 20, {"patience": 25}, id="answered polls"),
        pytest.param(
            lambda upstream, page: NEVER if upstream.number == 1 and page % 3 == 0 else QUICK,
            {"hash_on": "path"},
            id="the canary inherits all polls",
        ),
    ],
)
def test_good_canary_is_deployed(get_delay, options):
    assert deploy(get_delay, **options)[0] == "done"


@pytest.mark.smoke
def test_canary_is_not_blamed_for_an_outage_during_its_bake():
    versions = set()

    def get_delay(upstream, page):
        versions.add(upstream.version)
        return NEVER if 2 in versions and page % 2 else QUICK

    assert deploy(get_delay)[0] == "done"


def test_slow_pages_prolong_the_bake_only_until_they_are_answered():
    stage, seconds = deploy(lambda upstream, _: 10 if upstream.version == 2 else QUICK, patience=20)
    assert stage == "done"
    assert 30 < seconds < 60
