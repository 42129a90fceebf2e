"""A stuck replica is ejected and restarted, and one that only looks stuck is not restarted.

The real proxy serves a simulated fleet, in virtual time.
"""

import asyncio

import pytest

from loadbalancer.fleet.health.probe.prober import HeartbeatNotReady
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from loadbalancer.platform.service.event_recorder import EventRecorder
from loadbalancer.proxy.dispatch.sticky import compute_cookie_value
from loadbalancer.telemetry.event_stream import EventStream
from loadbalancer.telemetry.metrics import ServiceMetrics
from tests.support.fleet.fakes import FakeBackend, advance_time, now
from tests.support.fleet.site import NEVER, QUICK, running_site

pytestmark = pytest.mark.slow

BY_PATH = {"hash_on": "path"}


def stuck(is_suspect, path):
    return NEVER if is_suspect else QUICK


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"policy": "round-robin"},
        {"replicas": 2},
        {"slow_start": 10},
    ],
    ids=str,
)
@pytest.mark.virtual_time
async def test_stuck_replica_is_restarted(options):
    async with running_site(stuck, **options) as site:
        metrics = ServiceMetrics()
        site.pool.replica_set.observers.append(EventRecorder(EventStream(), metrics))

        assert await site.visit(300, rate=2) <= 12
        assert set(site.events("ejected")) == {"Server-2"}
        assert site.events("replaced") == ["Server-2"]
        assert site.pool.replica_set.get_member("Server-2").reason.code is ReasonCode.STUCK
        assert site.pool.replica_set.get_member("Server-2").restarts == 1
        assert metrics.registry.get_sample_value("lb_replacements_total") == 1
        assert await site.visit(5) == 0


@pytest.mark.virtual_time
async def test_restart_that_has_helped_does_not_delay_the_next_one():
    async with running_site(stuck, "round-robin", response=30) as site:
        for restarts in (1, 2, 3):
            site.suspect = site.pool.replica_set.get_member("Server-2").upstream
            await site.visit(70)
            assert site.events("replaced") == ["Server-2"] * restarts

            assert await site.visit(30) == 0


@pytest.mark.parametrize(
    ("own", "others"), [((5, 500), QUICK), (NEVER, QUICK), (NEVER, (0.8, 200))], ids=["500", "504", "slow"]
)
@pytest.mark.virtual_time
async def test_patient_clients_reveal_a_stuck_replica_too(own, others):
    def behave(is_suspect, path):
        return own if is_suspect else others

    async with running_site(behave, "round-robin", proxy={"response_timeout": 8}) as site:
        await site.visit(140, patience=20)
        assert site.events("replaced") == ["Server-2"]


@pytest.mark.parametrize(
    ("options", "method"),
    [({"copies_state": True}, "GET"), ({}, "POST"), ({}, "PUT"), ({"proxy": BY_PATH}, "GET")],
    ids=str,
)
@pytest.mark.virtual_time
async def test_stuck_replica_is_only_ejected(options, method):
    async with running_site(stuck, **options) as site:
        await site.visit(400, rate=2, method=method)
        assert site.events("ejected")[:4] == ["Server-2"] * 4
        assert site.events("replaced") == []


@pytest.mark.virtual_time
async def test_ids_that_the_policy_ignores_prevent_no_restart():
    async with running_site(stuck, "round-robin") as site:
        await site.visit(160, rate=2, header="X-Request-Id: {number}\r\n")
        assert site.events("replaced") == ["Server-2"]


@pytest.mark.virtual_time
async def test_stuck_replica_that_holds_a_lock_is_stopped():
    backend = FakeBackend()
    async with running_site(stuck, "round-robin", backend=backend) as site:
        holder = backend.container("Server-2")
        backend.engine.refuse = lambda identity: "locked" if holder.running else None
        await site.visit(130)
        assert not holder.running
        assert len(site.pool.snapshot.upstreams) == 3


SEAT = f"Cookie: seat={compute_cookie_value('Server-2').decode()}\r\n"


@pytest.mark.parametrize("symptom", [NEVER, (2, 500)], ids=["silence", "late 500"])
@pytest.mark.virtual_time
async def test_sticky_clients_leave_a_stuck_replica_only_after_the_response_timeout(symptom):
    def behave(is_suspect, _):
        return symptom if is_suspect else QUICK

    async with running_site(behave, proxy={"sticky": "seat"}, response=30) as site:
        pinned = site.visit(60, header=SEAT + "Cookie: user={user}\r\n")
        visits = asyncio.gather(pinned, site.visit(60))
        while now() < 25:
            assert b"set-cookie" not in await site.request(header=SEAT, patience=3)
        assert set(site.events("ejected")) == {"Server-2"}

        await visits
        reply = await site.request(header=SEAT, patience=3)
        assert reply.startswith(b"HTTP/1.1 200")
        assert b"set-cookie" in reply


@pytest.mark.parametrize("stall", ["busy", "unready"])
@pytest.mark.virtual_time
async def test_sticky_client_returns_with_its_replica(stall):
    backend = FakeBackend()
    async with running_site(stuck, "round-robin", backend, {"sticky": "seat"}) as site:
        await site.request(header=SEAT, patience=0.1)
        if stall == "busy":
            backend.hang("Server-2")
        else:
            backend.engine.reports[backend.container("Server-2").id] = HeartbeatNotReady("503")
        await advance_time(6)

        replies = [await site.request(header=SEAT) for _ in range(4)]
        assert {reply[-8:] for reply in replies} in ({b"Server-1"}, {b"Server-3"})
        assert not any(b"set-cookie" in reply for reply in replies)

        site.behave = lambda *_: QUICK
        backend.engine.hung.clear()
        backend.engine.reports.clear()
        await advance_time(3)
        assert (await site.request(header=SEAT)).endswith(b"Server-2")


@pytest.mark.parametrize(("loading_seconds", "restarts"), [(20, 0), (110, 2)])
@pytest.mark.virtual_time
async def test_replica_that_loads_a_model_gets_more_time_after_each_restart(loading_seconds, restarts):
    async with running_site(None, "round-robin", response=25, eject_max=5) as site:
        ready_at, respond = {}, site.respond

        def load_model(upstream, wire, request):
            is_loading = now() < ready_at.setdefault(upstream, now() + loading_seconds)
            site.behave = lambda *_: NEVER if is_loading and upstream.number == 2 else QUICK
            respond(upstream, wire, request)

        site.respond = load_model
        await site.visit(40 + 130 * restarts, rate=2)
        assert site.events("replaced") == ["Server-2"] * restarts
        assert site.pool.replica_set.get_member("Server-2").upstream.successes


@pytest.mark.parametrize(("proxy", "stall_seconds"), [({"hedge_after": 0.5}, 0), ({}, 12)], ids=str)
@pytest.mark.virtual_time
async def test_replica_that_loses_every_hedge_is_merely_slow(proxy, stall_seconds):
    def behave(is_suspect, _):
        if not is_suspect:
            return QUICK
        return NEVER if now() < stall_seconds else (1.6, 200)

    async with running_site(behave, "round-robin", proxy=proxy) as site:
        await site.visit(200, rate=3)
        assert site.events("replaced") == []
        assert stall_seconds or site.events("ejected") == []


@pytest.mark.parametrize(("delay", "max_errors"), [(0.01, 6), (1.2, 40)])
@pytest.mark.virtual_time
async def test_single_sticky_client_leaves_a_replica_that_only_fails(delay, max_errors):
    async with running_site(stuck, proxy={"sticky": "seat"}) as site:
        await site.request(header=SEAT, patience=0.2)
        site.behave = lambda is_suspect, _: (delay, 500) if is_suspect else QUICK

        replies = b""
        for _ in range(max_errors):
            replies += await site.request(header=SEAT)
            await advance_time(2)
        assert b"set-cookie" in replies


@pytest.mark.virtual_time
async def test_hedges_hide_a_stuck_replica_from_clients_but_not_from_the_fleet():
    async with running_site(stuck, proxy={"hedge_after": 0.5}) as site:
        assert await site.visit(300, rate=2) == 0
        assert site.events("replaced") == ["Server-2"]


@pytest.mark.virtual_time
async def test_replica_that_recovers_is_kept():
    async with running_site(
        lambda is_suspect, _: NEVER if is_suspect and now() < 22 else QUICK, "round-robin"
    ) as site:
        await site.visit(60)
        assert site.events("ejected") == ["Server-2"] * 2
        assert site.events("replaced") == []
        assert not site.suspect.is_on_probation


@pytest.mark.virtual_time
async def test_replica_that_stays_stuck_after_an_outage_is_restarted():
    async with running_site(lambda is_suspect, _: NEVER if is_suspect or now() < 30 else QUICK) as site:
        await site.visit(25)
        assert site.events("ejected") == []
        await site.visit(700, rate=2)
        assert site.events("replaced") == ["Server-2"]


@pytest.mark.parametrize(
    ("keys", "elsewhere", "is_ejected"),
    [(1, QUICK, False), (20, NEVER, True), (20, (0.02, 404), True), (20, QUICK, True)],
    ids=["one bad key", "long polls", "long polls with a session", "rooms in memory"],
)
@pytest.mark.virtual_time
async def test_requests_that_all_hash_to_one_replica_do_not_restart_it(keys, elsewhere, is_ejected):
    def behave(is_suspect, path):
        if path.startswith("/poll"):
            return NEVER if is_suspect else elsewhere
        return QUICK

    async with running_site(behave, proxy=BY_PATH) as site:
        polls = site.list_paths_of_suspect("/poll")[:keys]
        home = min({f"/page/{number}" for number in range(9)} - {*site.list_paths_of_suspect("/page")})
        _, failed = await asyncio.gather(site.visit(80, polls, patience=1.5), site.visit(80, [home]))
        assert failed == 0
        assert bool(site.events("ejected")) is is_ejected
        assert site.events("replaced") == []


@pytest.mark.virtual_time
async def test_one_sticky_client_ejects_nobody():
    options = {"sticky": "seat"}
    async with running_site(lambda _, path: NEVER if path == "/poll" else QUICK, proxy=options) as site:
        await asyncio.gather(site.visit(30, ["/poll"], header=SEAT), site.visit(30))
        assert site.events("ejected") == []


@pytest.mark.virtual_time
async def test_eject_after_0_turns_the_detection_off():
    async with running_site(stuck, eject_after=0) as site:
        await site.visit(20)
        assert site.events("ejected") == []


@pytest.mark.parametrize("patience", [3, 50])
@pytest.mark.virtual_time
async def test_peak_ewma_does_not_take_silence_for_speed(patience):
    async with running_site(lambda *_: QUICK, "peak-ewma") as site:
        await site.visit(5, patience=0.1)
        site.behave = stuck
        assert await site.visit(30, method="POST", patience=patience) <= 2
