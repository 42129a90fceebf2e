"""Which address of an external server's name gets the requests."""

import asyncio
import socket
import threading

import pytest

from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.reconcile import external_servers
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.assertions import get_reason_code
from tests.support.fleet.deployments import get_stage
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    configure,
    make_service,
    running_fleet,
    running_service,
)
from tests.support.fleet.programs import (
    NO_ROUTE,
    REFUSED,
    STATUS_500,
    STATUS_503,
    TIMED_OUT,
    UNSENT,
    get_status,
    list_reasons,
)

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"
SHOP = ServiceSpec(upstream=("http://shop.test",))


class Network(FakeBackend):
    """The addresses of `shop.test`, or None while lookups fail, and the outcomes of their heartbeats."""

    def __init__(self):
        super().__init__()
        self.addresses = [A, B]
        self.heartbeats = {}

    async def look_up(self, name):
        if self.addresses is None:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return self.addresses

    async def probe(self, host, port, spec):
        outcome = self.heartbeats.get(host)
        return outcome() if callable(outcome) else outcome


@pytest.fixture
def network(monkeypatch):
    network = Network()
    monkeypatch.setattr(external_servers, "resolve_name", network.look_up)
    return network


def list_hosts(pool):
    return [upstream.host for upstream in pool.snapshot.upstreams]


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_first_address_that_passes_gets_the_requests(network):
    network.addresses, network.heartbeats = [A, B, C], {A: STATUS_503}
    async with running_fleet(network, replicas=1, spec=SHOP) as (pool, _):
        assert list_hosts(pool) == [B]

    assert (network.started, network.stops) == ([], []), "the backend has nothing to do with it"


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_ip_address_is_never_looked_up(network):
    spec = ServiceSpec(upstream=(f"http://{C}:8080",))
    async with running_fleet(network, replicas=1, spec=spec) as (pool, events):
        await advance_time(16)
        assert (get_status(pool)["address"], events.hostnames_for("replaced")) == (f"{C}:8080", [])


@pytest.mark.parametrize(
    ("less", "more"),
    [(NO_ROUTE, REFUSED), (REFUSED, TIMED_OUT), (STATUS_500, STATUS_503), (STATUS_503, UNSENT)],
)
@pytest.mark.parametrize("order", [[A, B], [B, A]])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_status_shows_the_failure_that_says_the_most(network, less, more, order):
    network.addresses, network.heartbeats = order, {A: less, B: more}
    service, _ = make_service(network, replicas=1, spec=SHOP)
    await service.open()
    await advance_time(6)

    assert f"http://shop.test: {more.reason}" in get_status(service.pool)["reason"]
    await service.close()


@pytest.mark.parametrize("addresses", [None, []])
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_name_without_an_address_is_reported_and_retried(network, addresses):
    network.addresses = addresses
    service, _ = make_service(network, replicas=1, spec=SHOP)
    await service.open()
    await advance_time(6.5)
    assert get_reason_code(get_status(service.pool)["reason"]) is ReasonCode.NAME_NOT_RESOLVED

    network.addresses = [B]
    await advance_time(1)
    assert list_hosts(service.pool) == [B]
    await service.close()


@pytest.mark.parametrize(
    ("heartbeat", "was_serving", "fail_open", "expected"),
    [
        (STATUS_503, B, True, [B]),
        (STATUS_500, B, True, [B]),
        (REFUSED, B, True, []),
        (STATUS_503, C, True, []),
        (STATUS_503, B, False, []),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_fail_open_survives_a_restart_of_the_load_balancer(
    network, heartbeat, was_serving, fail_open, expected
):
    first, _ = make_service(network, replicas=1, spec=SHOP, fail_open=fail_open)
    await first.open()
    await advance_time(1)
    await first.close(keep=True)

    network.heartbeats = {A: heartbeat, B: heartbeat}
    second, events = make_service(network, replicas=1, spec=SHOP, fail_open=fail_open)
    await second.open([f"{was_serving}:80"])
    await advance_time(0.5)
    assert (list_hosts(second.pool), len(events.hostnames_for("up"))) == (expected, len(expected))
    await second.close()


@pytest.mark.parametrize(
    ("lookups", "expected"),
    [
        ([[B], [B], [B]], [A, A, B]),
        ([[B], [B], [B, A], [B], [B], [B]], [A, A, A, A, A, B]),
        ([[B], [B], None, None, [B]], [A, A, A, A, B]),
    ],
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_address_is_given_up_when_three_lookups_in_a_row_lack_it(network, lookups, expected):
    async with running_fleet(network, replicas=1, spec=SHOP) as (pool, events):
        await advance_time(0.5)
        for network.addresses, host in zip(lookups, expected, strict=True):
            await advance_time(5)
            assert list_hosts(pool) == [host]

        assert [reason.code for reason in list_reasons(events, "replaced")] == [ReasonCode.ADDRESS_CHANGED]


@pytest.mark.parametrize(
    ("own", "other", "expected"), [(STATUS_503, None, [B]), (STATUS_503, STATUS_503, []), (None, None, [A])]
)
@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_address_that_is_not_ready_gives_way_only_to_one_that_is(network, own, other, expected):
    async with running_fleet(network, replicas=1, spec=SHOP) as (pool, events):
        network.heartbeats = {A: own, B: other}
        await advance_time(5.5)

        assert list_hosts(pool) == expected
        assert pool.replica_set.get_member("Server-1").successor_version is None
        assert len(events.hostnames_for("replaced")) == (expected == [B])


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_address_that_has_just_recovered_keeps_its_connections(network):
    async with running_fleet(network, replicas=1, spec=SHOP, interval=3.0) as (pool, events):
        network.heartbeats = {A: STATUS_503, B: REFUSED}
        await advance_time(4.9)
        assert not list_hosts(pool)

        # The lookup comes before the next heartbeat.
        network.heartbeats = {B: REFUSED}
        await advance_time(4)
        assert (list_hosts(pool), events.hostnames_for("replaced")) == ([A], [])


@pytest.mark.usefixtures("no_tracebacks")
@pytest.mark.virtual_time
async def test_stale_address_does_not_prolong_a_failing_deployment(network):
    async with running_service(network, replicas=1, spec=SHOP, start=5.0) as (service, _):
        network.addresses, network.heartbeats = [B], {C: REFUSED}
        await advance_time(12)

        # The third lookup falls into the start timeout of the new server.
        await configure(service, ServiceSpec(upstream=(f"http://{C}",), start_timeout=5.0))
        await advance_time(6)
        assert get_stage(service) == "rolled-back"


async def test_slow_name_server_gets_one_lookup_at_a_time(monkeypatch):
    may_respond, answers = threading.Event(), iter([A, B])

    def get_address_info(*_, **__):
        may_respond.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (next(answers), 0))] * 2

    monkeypatch.setattr(socket, "getaddrinfo", get_address_info)
    lookups = [asyncio.create_task(external_servers.resolve_name("shop.test")) for _ in range(3)]
    await asyncio.sleep(0)
    lookups.pop().cancel()
    may_respond.set()

    assert await asyncio.gather(*lookups) == [[A], [A]]
    assert await external_servers.resolve_name("shop.test") == [B]
