"""The verdicts on good and bad versions of a small shop, with the real proxy, in virtual time."""

import asyncio
from functools import partial

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec
from tests.support.assertions import assert_mentions
from tests.support.fleet.deployments import start_rollback
from tests.support.fleet.fakes import advance_time, run, wait_until
from tests.support.grid.wires import GrpcConnection
from tests.support.verdict_grid.cells import BAD, GOOD, GOOD_WITH_4XX, Cell
from tests.support.verdict_grid.shop import measure, running_shop

pytestmark = pytest.mark.slow
both_fleets = pytest.mark.parametrize("fleet", ["one", "three"])

GRPC_HEADERS = "Host: shop\r\nContent-Type: application/grpc\r\nTE: trailers\r\nContent-Length: 0\r\n"


def deploy_after(cell, *periods, **options):
    """Let each function of the `(seconds, fails)` pairs decide for its time. The last one stays in effect."""

    async def deploy():
        async with running_shop(cell) as shop:
            for seconds, shop.fails in periods:
                await advance_time(seconds)
            return await shop.deploy(**options)

    return run(deploy())


def never(upstream, path):
    return False


def always(upstream, path):
    return True


def new_form(upstream, path):
    return upstream.version > 1 and path == "/form"


@pytest.mark.parametrize("kind", BAD + GOOD)
def test_sample_of_the_grid(kind):
    assert measure(Cell(kind, rate=10, fleet="one"), seed=1).is_kept is (kind in GOOD)


def test_missing_pages_are_counted():
    result = measure(Cell("slugs-404", rate=10, fleet="one"), seed=1)
    assert result.is_kept
    assert 0 < result.client_errors <= result.failures


@pytest.mark.smoke
@pytest.mark.parametrize("start", ["up", "unvisited"])
def test_rollback_names_the_broken_form_without_its_query(start):
    result = measure(Cell("the-form-fails", rate=5, fleet="one", start=start), seed=1)
    assert not result.is_kept
    assert_mentions(result.reason, "POST /form", "500")
    assert "secret" not in result.reason


def test_clean_version_is_not_delayed():
    result = measure(Cell("clean"), seed=1)
    assert (result.is_kept, result.warning) == (True, "")
    assert result.seconds < 12


@pytest.mark.virtual_time
async def test_first_failures_of_new_instances_cause_only_a_warning():
    async with running_shop(Cell("cold-start", fleet="six")) as shop:
        await advance_time(50)
        with capture_logs() as logs:
            result = await shop.deploy()

    assert [entry.get("code") for entry in logs].count(LogCode.DEPLOYMENT_IN_DOUBT) == 1
    assert result.is_kept
    assert "500" in result.warning


@pytest.mark.parametrize(("fleet", "seconds"), [("one", 120), ("three", 10)])
def test_deployment_during_an_outage_is_kept(fleet, seconds):
    result = deploy_after(Cell("clean", 1, 0, fleet), (150, never), (seconds, always))
    assert result.is_kept


@both_fleets
def test_hotfix_for_half_of_the_errors_is_kept(fleet):
    def fails(upstream, path):
        return path == "/search" or (upstream.version == 1 and path == "/page")

    result = deploy_after(Cell("clean", 1, 0, fleet), (300, never), (20, fails))
    assert (result.is_kept, result.warning) == (True, "")


def test_endpoint_that_a_hotfix_leaves_broken_causes_only_a_warning():
    def fails(upstream, path):
        return path == "/search" or (upstream.version == 1 and path == "/page")

    result = deploy_after(Cell("clean", 1, 0, "one"), (300, never), (120, fails))
    assert result.is_kept
    assert_mentions(result.warning, "GET /search")


@both_fleets
def test_past_outage_does_not_hide_a_broken_form(fleet):
    result = deploy_after(Cell("clean", 10, 0, fleet), (5, always), (50, new_form))
    assert not result.is_kept


def test_old_broken_page_does_not_hide_a_new_one():
    def fails(upstream, path):
        return path == "/search" or new_form(upstream, path)

    assert not deploy_after(Cell("clean", 5, 4, "one"), (50, fails)).is_kept


@both_fleets
def test_retry_on_does_not_hide_a_broken_page(fleet):
    result = measure(Cell("a-third-fails+noise+retry-on", 3, 4, fleet), seed=1)
    assert not result.is_kept
    assert_mentions(result.reason, "GET /search", "500")


def deploy_with_dying_workers(fleet, seed=1):
    async def deploy():
        async with running_shop(Cell("noise", 3, 4, fleet), seed) as shop:

            def respond(upstream, wire, request):
                if upstream.version > 1 and request.startswith(b"GET /search"):
                    asyncio.get_running_loop().call_later(0.02, wire.disconnect)
                else:
                    shop.respond(upstream, wire, request)

            shop.site.respond = respond
            await advance_time(50)
            return await shop.deploy()

    return run(deploy())


@both_fleets
def test_retries_do_not_hide_workers_that_die_on_one_path(fleet):
    result = deploy_with_dying_workers(fleet)
    assert not result.is_kept
    assert_mentions(result.reason, "GET /search", "502")


def deploy_with_broken_grpc_method(fleet, seed=1):
    async def deploy():
        spec = ServiceSpec(upstream_protocol="h2c")
        async with running_shop(Cell("clean", 5, 0, fleet), seed, spec=spec) as shop:
            servers = {}

            def handle(upstream, path, reply):
                has_failed = shop.rng.random() < 0.01 or new_form(upstream, path.decode().partition("?")[0])
                asyncio.get_running_loop().call_later(0.02, reply.respond, 500 if has_failed else 200)

            def receive(upstream, wire, data):
                if wire not in servers:
                    servers[wire] = GrpcConnection(wire, partial(handle, upstream))
                servers[wire].receive(data)

            def call(line, user):
                client = shop.site.rig.connect_client()
                client.send(f"POST {line.split()[1]} HTTP/1.1\r\n{GRPC_HEADERS}\r\n".encode())
                asyncio.get_running_loop().call_later(1, client.disconnect, ConnectionResetError())

            shop.site.respond, shop.send = receive, call
            await advance_time(50)
            return await shop.deploy()

    return run(deploy())


@both_fleets
def test_grpc_method_is_an_endpoint(fleet):
    result = deploy_with_broken_grpc_method(fleet)
    assert not result.is_kept
    assert_mentions(result.reason, "POST /form")


def deploy_with_broken_rare_endpoint(fleet, seed=1):
    """Of 300 requests a second, 2 % go to the endpoint. The old version fails 1 % of those."""

    async def deploy():
        async with running_shop(Cell("clean", 60, 4, fleet), seed) as shop:
            shop.fails = lambda upstream, path: (
                path == "/form" and (upstream.version > 1 or shop.rng.random() < 0.01)
            )
            await advance_time(40)
            return await shop.deploy()

    return run(deploy())


@pytest.mark.long
@both_fleets
def test_rare_failures_of_a_busy_endpoint_do_not_excuse_its_breakdown(fleet):
    assert not deploy_with_broken_rare_endpoint(fleet).is_kept


def test_bake_of_zero_is_never_extended():
    result = deploy_after(Cell("clean", 10), (10, new_form), bake=0)
    assert result.is_kept
    assert result.seconds < 2


@pytest.mark.virtual_time
async def test_rollback_hides_identifiers_in_the_path():
    async with running_shop(Cell("clean", 5, 0, "one")) as shop:
        shop.fails = lambda upstream, path: path.startswith("/v2")
        await advance_time(20)

        deployment = asyncio.create_task(shop.deploy())
        for number in range(10):
            await advance_time(1)
            shop.send(f"GET /v2/{number}/reset/{'x' * 20}{number}", "user")
        assert "GET /v2/*/reset/* " in (await deployment).reason


@pytest.mark.virtual_time
async def test_failures_of_a_rejected_version_do_not_excuse_the_next():
    async with running_shop(Cell("the-form-fails+noise", 10, 0, "one")) as shop:
        await advance_time(50)
        assert not (await shop.deploy()).is_kept
        assert not (await shop.deploy()).is_kept


@pytest.mark.virtual_time
async def test_user_can_roll_back_during_the_extension():
    async with running_shop(Cell("cold-start")) as shop:
        deployment = asyncio.create_task(shop.deploy())
        await advance_time(20)
        assert shop.service.deployer.describe().state == "baking"

        await start_rollback(shop.service)
        await wait_until(deployment.done, within=2)
        assert {upstream.version for upstream in shop.site.pool.snapshot.upstreams} == {1}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_busy_site_with_rare_errors_keeps_its_new_version():
    async def deploy(seed):
        async with running_shop(Cell("clean", 300, 0, "one" if seed % 2 else "three"), seed) as shop:
            shop.fails = lambda upstream, path: shop.rng.random() < 0.001
            await advance_time(15)
            return await shop.deploy()

    results = [run(deploy(seed)) for seed in range(1, 21)]
    assert sum(result.is_kept for result in results) >= 19


@pytest.mark.parametrize("kind", ["all-pages-404", *GOOD_WITH_4XX])
def test_only_a_lost_root_rejects_a_version_that_gives_4xx(kind):
    assert measure(Cell(kind, 3, 0, "one"), 1).is_kept == (kind in GOOD_WITH_4XX)
