"""A change of the `upstream` list forgets nothing about a server that both lists name."""

import asyncio
import itertools
import re
from collections import Counter
from contextlib import asynccontextmanager
from unittest import mock

import pytest

from loadbalancer.config.upstream_options import make_origin
from loadbalancer.fleet.model.replica_load import ReportedLoad
from loadbalancer.fleet.rules.page_check import PageResponse
from loadbalancer.platform.deploy import server_recheck
from loadbalancer.routing.failed_attempts import FailedAttempt
from loadbalancer.routing.penalty import PenaltyCause
from loadbalancer.routing.upstream import Upstream
from loadbalancer.telemetry.paths import MAX_PATH_LENGTH
from tests.support.assertions import assert_mentions
from tests.support.control.external_servers import A, B, C, apply, roll_back, simulate_network, table
from tests.support.fleet.fakes import advance_time, now, wait_until
from tests.support.worker_rig import WorkerRig

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

D = "192.0.2.4"
OPTIONS = "eject-time = 60\nbake = 10\n"
RATE = 20

LISTS = {
    "without the last": [A, B, C],
    "without the second": [A, C, D],
    "reversed": [D, C, B, A],
    "longer": [A, B, C, D, "192.0.2.5"],
}


class Shop:
    """Four external servers, and visitors who send `RATE` requests per second."""

    def __init__(self, world, network):
        self.world, self.network = world, network
        self.pool = world.controllers["shop"].pool
        self.failing, self.hanging = set(), set()
        self.is_visited = True
        self.capacity = RATE
        """How many requests a server can handle in a second."""
        self.method, self.path = "GET", "/cart"
        self.rechecks = []
        """The server and the target of each request that the load balancer has repeated."""
        self.last_recheck = None
        self.requests = []
        """The time and the server of each request."""

    @property
    def shares(self):
        return {upstream.host: upstream.share for upstream in self.pool.snapshot.upstreams}

    def list_times(self, host, since):
        return [at for at, server in self.requests if server == host and at > since]

    async def visit(self):
        turns = itertools.count()
        while True:
            counts = Counter()
            for _ in range(RATE):
                await advance_time(1 / RATE)
                if not self.is_visited:
                    continue

                upstreams = self.pool.snapshot.upstreams
                upstream = upstreams[next(turns) % len(upstreams)]
                self.requests.append((now(), upstream.host))

                if upstream.host in self.hanging:
                    upstream.work.stall.record_unanswered([len(self.requests)], upstream.conclusive_successes)
                    continue

                counts[upstream.host] += 1
                fails = upstream.host in self.failing or counts[upstream.host] > self.capacity
                if fails:
                    upstream.failed_attempts.append(FailedAttempt(now(), self.method, self.path, 500))
                upstream.record_answer(500 if fails else 200)

    async def respond_to_recheck(self, instance, request, *_):
        self.rechecks.append((instance.host, request.target))
        self.last_recheck = request
        return PageResponse(500 if instance.host in self.failing else 200)

    async def eject(self, host):
        self.failing.add(host)
        await wait_until(lambda: host not in self.shares, within=10)
        return now()

    async def change(self, hosts, options=OPTIONS):
        await apply(self.world, table(*hosts) + options)
        return (await self.world.call("GET", "/shop/deploy"))["state"]


@asynccontextmanager
async def running_shop(world, options=OPTIONS):
    with simulate_network(world) as network:
        network.up.update(LISTS["longer"])
        await world.start(table(A, B, C, D) + options)
        await world.settle()

        shop = Shop(world, network)
        visitors = asyncio.create_task(shop.visit())
        try:
            await advance_time(10)
            with mock.patch.object(server_recheck, "request_page", shop.respond_to_recheck):
                yield shop
        finally:
            visitors.cancel()


@pytest.mark.parametrize("hosts", LISTS.values(), ids=LISTS)
async def test_ejected_server_returns_when_it_would_have_without_the_change(world, hosts):
    async with running_shop(world) as shop:
        ejected_at = await shop.eject(A)
        shop.failing.clear()

        assert await shop.change(hosts) == "done"
        await advance_time(60)

        assert shop.list_times(A, ejected_at)[0] - ejected_at == pytest.approx(60, abs=0.5)
        assert shop.shares.keys() == set(hosts)


async def test_next_ejection_lasts_longer_despite_a_change_and_its_rollback(world):
    async with running_shop(world) as shop:
        ejected_at = await shop.eject(A)
        assert await shop.change([B, A]) == "done"
        await roll_back(world)
        await advance_time(200)

        times = shop.list_times(A, ejected_at)
        pauses = [later - earlier for earlier, later in itertools.pairwise([ejected_at, *times])]
        assert [round(pause) for pause in pauses if pause > 1] == [60, 120]


@pytest.mark.parametrize("hosts", LISTS.values(), ids=LISTS)
async def test_server_that_fails_again_during_the_change_causes_no_rollback(world, hosts):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await advance_time(55)

        began_at = now()
        assert await shop.change(hosts) == "done"
        assert shop.list_times(A, began_at)


async def test_server_that_fails_without_an_ejection_causes_no_rollback(world):
    options = "eject-after = 0\nbake = 10\n"
    async with running_shop(world, options) as shop:
        shop.failing.add(A)
        await advance_time(20)

        assert await shop.change([A, B, C], options) == "done"


@pytest.mark.parametrize("hosts", [[A, B], [A, C]], ids=" ".join)
@pytest.mark.parametrize("is_ejected", [False, True])
async def test_shorter_list_that_overloads_healthy_servers_is_rolled_back(world, is_ejected, hosts):
    async with running_shop(world) as shop:
        shop.capacity = 7
        if is_ejected:
            await shop.eject(A)

        assert await shop.change(hosts) == "rolled-back"


@pytest.mark.parametrize("hosts", [[A], [A, B]], ids=["alone", "beside one that is down"])
@pytest.mark.parametrize("trouble", ["ejected", "draining"])
async def test_list_that_takes_no_requests_does_not_replace_a_working_one(world, trouble, hosts):
    async with running_shop(world) as shop:
        shop.network.up.remove(B)
        if trouble == "ejected":
            shop.failing.add(A)
        else:
            shop.network.loads[A] = ReportedLoad.DRAINING
        await wait_until(lambda: shop.shares.keys() == {C, D}, within=10)

        began_at = now()
        assert await shop.change(hosts) == "rolled-back"
        assert A in (await world.call("GET", "/shop/deploy"))["reason"]
        assert shop.shares.keys() == {C, D}
        assert not shop.list_times(A, began_at)


async def get_warning(world):
    return (await world.call("GET", "/shop/deploy"))["evidence"].get("warning", "")


@pytest.mark.parametrize("hosts", [[A], [A, B], [B, A]], ids=" ".join)
async def test_list_whose_ejected_server_was_repaired_is_accepted(world, hosts):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await shop.eject(B)
        shop.failing.clear()
        shop.network.loads[B] = ReportedLoad.DRAINING
        await advance_time(2)

        assert await shop.change(hosts) == "done"
        assert (shop.rechecks, shop.shares.keys()) == ([(A, "/cart")], {A})

        # The visitors' requests may have failed because of a query, which is not repeated.
        assert_mentions(await get_warning(world), A, "GET /cart", "200")


@pytest.mark.parametrize(("repaired", "is_refused"), [(set(), True), ({B}, False)])
async def test_one_repaired_server_is_enough(world, repaired, is_refused):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await shop.eject(B)
        shop.failing -= repaired

        await world.apply(table(A, B) + OPTIONS)
        await advance_time(0.2)
        assert sorted(shop.rechecks) == [(A, "/cart"), (B, "/cart")]
        assert ("GET /cart" in str(await world.call("GET", "/shop/deploy"))) is is_refused


async def test_warning_names_the_server_that_still_fails_beside_a_repaired_one(world):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await shop.eject(B)
        shop.failing.remove(A)
        shop.is_visited = False

        assert await shop.change([A, B]) == "done"
        assert f"failed again on http://{B}" in await get_warning(world)


@pytest.mark.parametrize("how", ["bake = 0", "rollback"])
async def test_change_that_is_not_monitored_gets_the_warning_too(world, how):
    options = OPTIONS.replace("bake = 10", "bake = 0") if how == "bake = 0" else OPTIONS
    async with running_shop(world, options) as shop:
        if how == "rollback":
            await shop.change([A])
            await shop.change([A, B])
        await shop.eject(A)
        shop.failing.clear()

        if how == "rollback":
            await world.call("POST", "/shop/rollback", {})
            await world.settle()
        else:
            await shop.change([A], options)
        assert_mentions(await get_warning(world), A, "GET /cart")


@pytest.mark.parametrize(("how", "outcome"), [("abort", "rolled-back"), ("fix", "done")])
async def test_repeated_request_that_hangs_delays_no_other_command(world, how, outcome):
    async def hang(*_):
        await asyncio.Event().wait()

    async with running_shop(world, OPTIONS.replace("bake = 10", "bake = 0")) as shop:
        await shop.eject(A)
        with mock.patch.object(server_recheck, "request_page", hang):
            await world.apply(table(A) + OPTIONS)
            await advance_time(2)
            if how == "abort":
                await world.call("DELETE", "/shop/deploy")
            else:
                await world.apply(table(C) + "bake = 0\n")
            await advance_time(6)

            assert (await world.call("GET", "/shop/deploy"))["state"] == outcome
            assert A not in shop.shares


@pytest.mark.parametrize(
    ("options", "host", "target"),
    [
        ('host = "shop.test"\npath = "/api"', "shop.test", "/api/caf%E9"),
        ('path = ["/v1", "/api"]\nstrip-path = true\nupstream-host = "inner.test"', "inner.test", "/caf%E9"),
    ],
)
async def test_repeated_request_is_the_one_that_the_proxy_would_send(world, options, host, target):
    async with running_shop(world, OPTIONS + options) as shop:
        shop.path = "/api/café"
        await shop.eject(A)

        await shop.change([A], OPTIONS + options)
        assert (shop.last_recheck.host, shop.last_recheck.target) == (host, target)


@pytest.mark.parametrize(
    "failed", [("POST", "/cart"), ("GET", "/" * MAX_PATH_LENGTH)], ids=["POST", "cut path"]
)
async def test_list_is_accepted_with_a_warning_if_no_failed_get_is_known(world, failed):
    async with running_shop(world) as shop:
        shop.method, shop.path = failed
        await shop.eject(A)
        shop.failing.clear()

        assert await shop.change([A]) == "done"
        assert A in await get_warning(world)
        assert not shop.rechecks


async def test_only_the_ejected_servers_of_the_new_list_are_checked(world):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await shop.eject(B)
        shop.failing.remove(B)
        shop.network.unready.add(C)
        await advance_time(2)

        assert await shop.change([A, C]) == "rolled-back"
        assert shop.rechecks == [(A, "/cart")]


@pytest.mark.parametrize("status", [302, 400, 401, 404])
async def test_list_is_accepted_with_a_warning_if_the_repeated_get_does_not_reach_the_page(world, status):
    async with running_shop(world) as shop:
        await shop.eject(A)
        shop.failing.clear()

        with mock.patch.object(server_recheck, "request_page", return_value=PageResponse(status)):
            assert await shop.change([A]) == "done"
        assert_mentions(await get_warning(world), A, "GET /cart", str(status))


@pytest.mark.parametrize("failing", [{A}, set()], ids=["failing", "repaired"])
async def test_server_without_requests_since_its_ejection_ended_gets_at_most_a_warning(world, failing):
    async with running_shop(world) as shop:
        await shop.eject(A)
        shop.is_visited = False
        await wait_until(lambda: A in shop.shares, within=600)
        shop.failing = failing

        assert (await shop.change([A]), shop.rechecks) == ("done", [(A, "/cart")])
        assert_mentions(await get_warning(world), "GET /cart", "500" if failing else "200")


async def test_server_that_is_back_in_rotation_is_enough_beside_an_ejected_one(world):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await advance_time(30)
        await shop.eject(B)
        shop.is_visited = False
        await wait_until(lambda: A in shop.shares, within=60)

        assert await shop.change([B, A]) == "done"
        assert_mentions(await get_warning(world), A, "GET /cart", "500")


async def test_failed_get_is_still_known_after_another_change(world):
    options = OPTIONS.replace("60", "300")
    async with running_shop(world, options) as shop:
        ejected_at = await shop.eject(A)
        assert await shop.change([B, A], options) == "done"

        assert await shop.change([A], options) == "rolled-back"
        assert not shop.list_times(A, ejected_at)
        assert "GET /cart" in (await world.call("GET", "/shop/deploy"))["reason"]


async def test_status_names_a_failing_server_that_cannot_be_ejected(world):
    async with running_shop(world) as shop:
        await shop.eject(A)
        await shop.eject(B)
        assert not await list_failing_warnings(world)

        shop.failing.add(C)
        await advance_time(15)
        (warning,) = await list_failing_warnings(world)
        assert set(re.findall(r"shop-\d", str(warning))) == {"shop-3"}

        shop.failing.add(D)
        await advance_time(15)
        assert not await list_failing_warnings(world)


async def list_failing_warnings(world):
    problems = (await world.call("GET", "/shop/status"))["problems"]
    return [problem for problem in problems if "still gets requests" in str(problem)]


async def test_new_api_key_gives_an_ejected_server_another_chance(world):
    async with running_shop(world) as shop:
        await shop.eject(A)
        shop.failing.clear()

        assert await shop.change([A], OPTIONS + 'request-header = "X-Api-Key: new"') == "done"


@pytest.mark.parametrize("hosts", LISTS.values(), ids=LISTS)
@pytest.mark.parametrize(("load", "share"), [(ReportedLoad.DRAINING, None), (ReportedLoad.OVERLOADED, 0.5)])
async def test_reported_load_holds_in_every_snapshot(world, hosts, load, share):
    async with running_shop(world) as shop:
        shop.network.loads[A] = load
        await advance_time(2)
        seen = set()
        shop.pool.publisher.on_change.append(lambda: seen.add(shop.shares.get(A)))

        assert await shop.change(hosts) == "done"
        assert seen == {share}


async def test_load_that_is_reported_during_the_bake_survives_the_rollback(world):
    async with running_shop(world) as shop:
        await world.apply(table(D, C, B, A) + "bake = 60")
        await advance_time(10)
        shop.network.loads[D] = ReportedLoad.DRAINING
        await advance_time(2)

        began_at = now()
        await roll_back(world)
        assert list(shop.shares) == [A, B, C]
        assert not shop.list_times(D, began_at)


async def test_stuck_server_stays_on_probation(world):
    async with running_shop(world) as shop:
        shop.hanging.add(A)
        await wait_until(lambda: A not in shop.shares, within=10)

        assert await shop.change([D, C, B, A]) == "done"
        assert shop.pool.replica_set.members()[3].upstream.is_on_probation


async def test_server_keeps_its_penalty(world):
    async with running_shop(world) as shop:
        shop.pool.snapshot.upstreams[0].add_penalty(now, PenaltyCause.RATE_LIMITS)

        await shop.change([B, A])
        assert [upstream.host for upstream in shop.pool.snapshot.upstreams if upstream.penalty] == [A]


async def test_server_keeps_its_penalty_in_a_proxy_process():
    pair = WorkerRig()

    def list_servers(*hosts):
        upstreams = [
            Upstream(f"shop-{number}", number, host, 80, origin=make_origin(f"http://{host}"))
            for number, host in enumerate(hosts, 1)
        ]
        pair.pool.snapshot = pair.pool.make(upstreams)
        pair.send_rotation()
        return pair.follower.publisher.snapshot.upstreams

    list_servers(A, B)[0].add_penalty(now, PenaltyCause.RATE_LIMITS)

    assert [upstream.host for upstream in list_servers(B, A) if upstream.penalty] == [A]


async def test_only_a_new_server_starts_slowly(world):
    options = OPTIONS + "slow-start = 300"
    async with running_shop(world, options) as shop:
        await shop.change([B, C, "192.0.2.5"], options)
        before = shop.shares["192.0.2.5"]
        await shop.change(["192.0.2.5", B, C], options)

        assert (shop.shares[B], shop.shares[C]) == (1, 1)
        assert before < shop.shares["192.0.2.5"] < 0.5


@pytest.mark.parametrize("is_up", [True, False])
async def test_shorter_heartbeat_interval_applies_at_once(world, is_up):
    with simulate_network(world) as network:
        if not is_up:
            network.up.remove(B)
        await world.start(table(A, B) + "heartbeat-interval = 120\nstart-timeout = 300")
        await advance_time(5)

        await world.apply(table(A, B) + "heartbeat-interval = 1\nstart-timeout = 300")
        network.heartbeats.clear()
        await advance_time(10)

        assert 9 <= network.heartbeats[B] <= 11


async def is_rollback_advised(world):
    (problem,) = (await world.call("GET", "/shop/status"))["problems"]
    return "rollback" in problem["remedy"]


@pytest.mark.parametrize("hosts", LISTS.values(), ids=LISTS)
async def test_rollback_is_not_advised_for_an_ejection_before_the_change(world, hosts):
    async with running_shop(world, OPTIONS.replace("60", "300")) as shop:
        await shop.eject(A)
        assert await shop.change(hosts, OPTIONS.replace("60", "300")) == "done"
        await advance_time(70)
        assert not await is_rollback_advised(world)


async def test_rollback_is_advised_for_a_server_that_was_healthy_before(world):
    async with running_shop(world) as shop:
        assert await shop.change([A, B, C]) == "done"
        await shop.eject(A)
        await advance_time(2)
        assert await is_rollback_advised(world)
