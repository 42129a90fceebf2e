"""A change of the `upstream` list leaves each server its keys and clients, and tolerates one that is down."""

import pytest

from loadbalancer.cli.follow.deploy_progress import describe_failure
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.external import assign_ring_numbers
from tests.support.control.external_servers import A, B, C, apply, roll_back, simulate_network, table
from tests.support.fleet.fakes import advance_time, wait_until

D = "192.0.2.4"

LISTS = [[B, C], [A, C], [A, B], [C, B, A], [D, A, B, C], [A, B, C, D], [D, B, C], [B, D]]


def get_fleet(world):
    return world.controllers["shop"].pool


def get_places(world):
    """Return what decides the keys and the sticky clients of each server in rotation."""
    upstreams = get_fleet(world).snapshot.upstreams
    assert len({up.number for up in upstreams}) == len({up.host for up in upstreams}) == len(upstreams)
    return {upstream.host: (upstream.number, upstream.sticky_name) for upstream in upstreams}


def watch_places(world):
    seen = [get_places(world)]
    get_fleet(world).publisher.on_change.append(lambda: seen.append(get_places(world)))
    return seen


def assert_kept(seen, hosts):
    for host in hosts:
        assert {places.get(host) for places in seen} == {seen[0][host]}


async def finish_deployment(world):
    """Wait for the outcome. A service with a server that is down never settles."""
    await advance_time(1)
    await wait_until(lambda: world.controllers["shop"].service.desired.in_progress is None, within=120)
    await advance_time(1)
    return (await world.call("GET", "/shop/deploy"))["state"]


def test_version_of_an_earlier_release_is_numbered_by_position():
    stored = ServiceVersion.model_validate({"spec": {"upstream": ["a", "b", "c"]}})
    assert [stored.get_ring_number(number) for number in (1, 2, 3)] == [1, 2, 3]
    assert assign_ring_numbers(["c", "d", "a", "e"], stored) == (3, 2, 1, 4)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", LISTS, ids=" ".join)
@pytest.mark.virtual_time
async def test_servers_keep_their_places_in_every_snapshot(world, hosts):
    with simulate_network(world) as network:
        network.up.add(D)
        await world.start(table(A, B, C))
        await world.settle()
        seen = watch_places(world)
        assert seen == [{A: (1, "shop-1"), B: (2, "shop-2"), C: (3, "shop-3")}]

        await apply(world, table(*hosts))
        changed = get_places(world)
        assert list(changed) == hosts
        assert_kept(seen, {*hosts} - {D})

        await world.restart("reboot", table(*hosts))
        await world.settle()
        assert get_places(world) == changed

        returning = watch_places(world)
        await roll_back(world)
        assert get_places(world) == seen[0]
        assert_kept(returning, {*hosts} - {D})


@pytest.mark.virtual_time
async def test_weights_name_positions(world):
    with simulate_network(world):
        await world.start(table(A, B, C))
        await world.settle()
        await apply(world, table(B, C) + 'weights = "shop-1=5"')

        snapshot = get_fleet(world).snapshot
        assert [(up.hostname, up.host) for up in snapshot.upstreams] == [("shop-1", B), ("shop-2", C)]
        assert snapshot.ring.weights == {2: 5, 3: 1}


@pytest.mark.slow
@pytest.mark.parametrize("is_unready", [False, True])
@pytest.mark.parametrize("hosts", [hosts for hosts in LISTS if B in hosts], ids=" ".join)
@pytest.mark.virtual_time
async def test_list_changes_while_a_server_is_down(world, hosts, is_unready):
    with simulate_network(world) as network:
        await world.start(table(A, B, C))
        await world.settle()
        network.up, network.unready = {A, C, D}, {B} if is_unready else set()
        await wait_until(lambda: B not in get_places(world), within=5)
        seen = watch_places(world)

        await world.apply(table(*hosts))
        assert await finish_deployment(world) == "done"
        assert get_places(world).keys() == {*hosts} - {B}
        assert get_fleet(world).size == len(hosts)

        await world.call("DELETE", "/shop/deploy")
        await finish_deployment(world)
        assert get_places(world) == seen[0]
        assert_kept(seen, {*hosts} - {B, D})
        assert all(seen)

        network.up, network.unready = {A, B, C}, set()
        await wait_until(lambda: get_places(world).get(B) == (2, "shop-2"), within=3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [table(B), table(B, C, D), table(A, B, C, D), table(B, C) + 'heartbeat-path = "/other"'],
    ids=["none works", "new one is down", "appended one is down", "other heartbeat"],
)
@pytest.mark.virtual_time
async def test_server_that_is_down_excuses_no_bad_change(world, text):
    with simulate_network(world) as network:
        await world.start(table(A, B, C))
        await world.settle()
        network.up.remove(B)
        await wait_until(lambda: B not in get_places(world), within=5)
        seen = watch_places(world)

        await world.apply(text)
        assert await finish_deployment(world) == "rolled-back"
        assert_kept(seen, [A, C])

        network.up.add(B)
        await wait_until(lambda: list(get_places(world)) == [A, B, C], within=3)


@pytest.mark.slow
@pytest.mark.parametrize("down", [set(), {B}])
@pytest.mark.virtual_time
async def test_new_server_that_fails_in_the_bake_restores_the_list(world, down):
    with simulate_network(world) as network:
        await world.start(table(A, B, C))
        await world.settle()
        network.up = {A, B, C, D} - down
        await advance_time(5)
        seen = watch_places(world)

        await world.apply(table(D, A, B, C) + "bake = 30")
        await wait_until(lambda: D in get_places(world), within=5)
        network.up.remove(D)

        assert await finish_deployment(world) == "rolled-back"
        assert get_places(world) == seen[0]
        assert_kept(seen, {A, B, C} - down)


@pytest.mark.virtual_time
async def test_failure_is_shown_for_the_server_that_has_it(world):
    with simulate_network(world) as network:
        await world.start(table(A, B, C))
        await world.settle()
        network.up.remove(B)
        await advance_time(40)

        await world.apply(table(B, C))
        assert await finish_deployment(world) == "done"

        down, healthy = (await world.call("GET", "/shop/replicas"))["replicas"]
        assert B in down["reason"]
        assert (healthy["reason"], healthy["restarts"]) == (None, 0)


@pytest.mark.parametrize(("down", "is_advised"), [(B, False), (D, True)])
@pytest.mark.virtual_time
async def test_rollback_is_advised_only_if_it_drops_the_server_that_is_down(world, down, is_advised):
    with simulate_network(world) as network:
        network.up.add(D)
        await world.start(table(A, B, C))
        await world.settle()
        await apply(world, table(B, C, D))
        network.up.remove(down)
        await advance_time(10)

        (problem,) = (await world.call("GET", "/shop/status"))["problems"]
        assert ("rollback" in problem["remedy"]) is is_advised


@pytest.mark.virtual_time
async def test_weight_that_passes_to_another_server_is_reported(world):
    async def change(hosts, weights):
        await apply(world, table(*hosts) + f'weights = "{weights}"')
        return (await world.call("GET", "/shop/deploy")).get("note", "")

    with simulate_network(world):
        await world.start(table(A, B, C) + 'weights = "shop-1=3"')
        await world.settle()

        note = await change([B, C], "shop-1=3")
        assert B in note
        assert C not in note

        assert await change([B, A, C], "shop-1=3") == ""
        assert await change([A, B, C], "shop-2=3") == ""


@pytest.mark.virtual_time
async def test_refused_list_suggests_no_logs(world):
    with simulate_network(world):
        await world.start(table(A, B))
        await world.settle()
        await world.apply(table(A, D))
        assert await finish_deployment(world) == "rolled-back"

        (problem,) = (await world.call("GET", "/shop/status"))["problems"]
        assert "logs" not in problem["remedy"]
        assert "logs" not in describe_failure(await world.call("GET", "/shop/deploy"), is_rollback=False)
