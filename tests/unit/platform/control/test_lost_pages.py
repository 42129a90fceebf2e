"""A version that visitors could not use, or that shows them debug pages, does not replace a working one."""

from collections import defaultdict

import pytest

from loadbalancer.fleet.rules.page_check import PageResponse
from loadbalancer.platform.control.service_settings import MISSING_PATH
from loadbalancer.platform.deploy import page_checker
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time

pytestmark = pytest.mark.virtual_time

SLEEPS = {"target_concurrency": 5, "min_replicas": 0, "sleep_after": 20}
DEBUG_PAGE = PageResponse(404, body=b"<p>Using the URLconf defined in <code>shop.urls</code>,")


class Shop:
    """The programs in the images, by tag. Each refuses the host `typo`."""

    def __init__(self, world):
        self.world = world
        self.roots = defaultdict(lambda: 200)
        self.debugging = set()
        self.requested = set()

    async def respond(self, instance, request, *_):
        tag = instance.version.spec.image.partition(":")[2]
        if request.path == MISSING_PATH:
            return DEBUG_PAGE if tag in self.debugging else PageResponse(404)

        self.requested.add(request.path)
        if request.host == "typo":
            return PageResponse(400)
        if request.path == "/typo":
            return PageResponse(404)
        return PageResponse(200 if request.path == "/api" else self.roots[tag])

    async def start(self, **keys):
        await self.world.start(service_table("shop", **keys))
        await self.world.settle()

    async def apply(self, **keys):
        await self.world.apply(service_table("shop", **keys))
        return await self.finish()

    async def post(self, command, **body):
        await self.world.call("POST", f"/shop/{command}", body)
        return await self.finish()

    async def finish(self):
        await self.world.settle()
        return self.service.desired.current

    @property
    def service(self):
        return self.world.controllers["shop"].service


@pytest.fixture
def shop(world, monkeypatch):
    shop = Shop(world)
    with monkeypatch.context() as patch:
        patch.setattr(page_checker, "request_page", shop.respond)
        yield shop


@pytest.mark.parametrize(
    ("old", "new", "keys", "version"),
    [
        (200, 404, {}, 1),
        (302, 404, {"update_order": "stop-first"}, 1),
        (200, 400, {}, 1),
        (200, 400, {"host": []}, 2),
        (200, 400, {"host": [], "heartbeat_host": "shop"}, 1),
        (200, 401, {}, 2),
        (200, 403, {}, 2),
        (404, 404, {}, 2),
        (500, 404, {}, 2),
    ],
)
async def test_root_must_not_be_lost(shop, old, new, keys, version):
    shop.roots.update({"1": old, "2": new})
    await shop.start(**keys)

    assert await shop.apply(image="shop:2", **keys) == version


async def test_advice_works_for_deploy(shop):
    shop.roots["2"] = 404
    await shop.start()

    assert await shop.post("deploy", image="shop:2") == 1
    assert "check-paths" in shop.service.deployer.describe().reason
    assert await shop.post("deploy", image="shop:2", check_paths="/api") == 3
    assert shop.service.effective_config.operation.check_paths is None


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize(
    ("paths", "old", "new", "version"),
    [
        ("/typo", 200, 404, 1),
        ("/typo", 200, 500, 1),
        ("/typo", 200, 200, 2),
        ("/typo", 404, 404, 2),
        ("/typo", 500, 500, 2),
        ("/typo /api", 200, 404, 2),
        ("off", 200, 404, 2),
    ],
)
async def test_root_is_checked_if_no_listed_page_works(shop, order, paths, old, new, version):
    shop.roots.update({"1": old, "2": new})
    await shop.start(update_order=order, check_paths=paths)

    assert await shop.post("deploy", image="shop:2") == version
    assert ("/" in shop.requested) is (paths == "/typo")


async def test_mistyped_path_of_a_deployment_does_not_excuse_the_root(shop):
    shop.roots["2"] = 404
    await shop.start()

    assert await shop.post("deploy", image="shop:2", check_paths="/typo") == 1


async def test_final_check_asks_only_for_the_listed_pages(world, shop):
    await shop.start(check_paths="/typo")
    await world.call("POST", "/shop/check-pages")

    assert shop.requested == {"/typo"}


async def test_root_may_be_lost_with_another_path(shop):
    shop.roots["2"] = 404
    await shop.start()

    assert await shop.apply(image="shop:2", path="/v2") == 2


async def test_root_of_the_sample_may_be_lost(shop):
    shop.roots["2"] = 404
    await shop.start(image="loadbalancer-server:latest")

    assert await shop.apply(image="shop:2") == 2


@pytest.mark.parametrize("how", ["stop", "kill"])
async def test_root_may_be_lost_at_a_start(world, shop, how):
    shop.roots["2"] = 404
    await shop.start()
    await world.restart(how, service_table("shop", image="shop:2"))

    assert await shop.finish() == 2


async def test_rollback_may_lose_the_root_and_restore_debug_mode(shop):
    shop.roots["1"] = 404
    shop.debugging.add("1")
    await shop.start()

    assert await shop.apply(image="shop:2") == 2
    assert await shop.post("rollback") == 1


@pytest.mark.parametrize(("host", "version"), [("typo", 1), ("store", 2)])
async def test_running_replicas_must_accept_a_new_host(shop, host, version):
    await shop.start()

    assert await shop.apply(host=host) == version


@pytest.mark.parametrize(
    ("keys", "version"),
    [
        ({}, 1),
        ({"check_paths": ["/api"]}, 1),
        ({"host": []}, 2),
        ({"allow": ["10.0.0.0/8"]}, 2),
        ({"check_paths": "off"}, 2),
    ],
)
async def test_debug_mode_is_not_published(shop, keys, version):
    shop.debugging.add("2")
    await shop.start(**keys)

    assert await shop.apply(image="shop:2", **keys) == version


@pytest.mark.parametrize("keys", [{"host": []}, {"allow": ["10.0.0.0/8"]}])
async def test_settings_do_not_publish_debug_mode(shop, keys):
    shop.debugging.add("1")
    await shop.start(**keys)

    assert await shop.apply() == 1
    assert "DEBUG = False" in shop.service.deployer.describe().reason


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize(("status", "version"), [(200, 1), (500, 2)])
async def test_rollback_wakes_a_service_to_test_the_earlier_version(shop, order, status, version):
    await shop.start(**SLEEPS, update_order=order)
    await shop.apply(**SLEEPS, update_order=order, image="shop:2")
    await advance_time(100)
    assert shop.service.pool.replica_set.size == 0

    shop.roots["1"] = status
    assert await shop.post("rollback") == version


@pytest.mark.parametrize("order", ["start-first", "stop-first"])
async def test_deployment_wakes_a_service_to_compare_the_versions(shop, order):
    await shop.start(**SLEEPS, update_order=order)
    await advance_time(100)
    assert shop.service.pool.replica_set.size == 0

    shop.roots["2"] = 404
    assert await shop.post("deploy", image="shop:2") == 1
