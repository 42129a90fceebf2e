"""Services whose servers run elsewhere, on a virtual clock, with a simulated network and resolver."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.control.external_servers import A, B, C, apply, roll_back, simulate_network, table
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time, wait_until


def in_rotation(world: ControlPlaneRig) -> list[str]:
    return [upstream.host for upstream in world.controllers["shop"].pool.snapshot.upstreams]


def watch_rotation(world: ControlPlaneRig) -> list[list[str]]:
    seen: list[list[str]] = []
    world.controllers["shop"].pool.publisher.on_change.append(lambda: seen.append(in_rotation(world)))
    return seen


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_changing_the_list_is_a_deployment(world: ControlPlaneRig) -> None:
    with simulate_network(world):
        await world.start(table(A))
        await world.settle()
        seen = watch_rotation(world)
        for hosts in ([A, B, C], [C, B]):
            await apply(world, table(*hosts))
            assert in_rotation(world) == hosts
        await roll_back(world)
        assert in_rotation(world) == [A, B, C]
        assert all(seen)
        await world.restart("reboot", table(C, B))
        await world.settle()
        assert in_rotation(world) == [A, B, C]
        assert world.controllers["shop"].service.desired.current == 2
        assert not world.running_images()


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [[C], [A, C], [A, B, C], ["unknown.test"]])
@pytest.mark.virtual_time
async def test_unreachable_server_rolls_the_change_back(world: ControlPlaneRig, hosts: list[str]) -> None:
    with simulate_network(world) as network:
        await world.start(table(A, B))
        await world.settle()
        network.up.remove(C)
        seen = watch_rotation(world)
        await apply(world, table(*hosts))
        assert (await world.call("GET", "/shop/deploy"))["state"] == "rolled-back"
        assert (in_rotation(world), world.controllers["shop"].pool.size) == ([A, B], 2)
        assert all(rotation and C not in rotation for rotation in seen)


@pytest.mark.virtual_time
async def test_server_leaves_the_rotation_and_returns(world: ControlPlaneRig) -> None:
    with simulate_network(world) as network:
        await world.start(table(A, B))
        await world.settle()
        network.up.remove(B)
        await wait_until(lambda: in_rotation(world) == [A], within=5)
        await advance_time(300)
        network.up.add(B)
        await wait_until(lambda: in_rotation(world) == [A, B], within=2.1)


@pytest.mark.virtual_time
async def test_server_that_is_down_can_be_replaced_at_once(world: ControlPlaneRig) -> None:
    with simulate_network(world) as network:
        await world.start(table(A))
        await world.settle()
        network.up.remove(A)
        await wait_until(lambda: not in_rotation(world), within=5)
        await world.apply(table(B))
        await wait_until(lambda: in_rotation(world) == [B], within=2)


@pytest.mark.virtual_time
async def test_follows_the_addresses_of_a_name(world: ControlPlaneRig) -> None:
    with simulate_network(world) as network:
        network.names["shop.test"] = ["192.0.2.99", A]
        await world.start(table("shop.test"))
        await world.settle()
        assert in_rotation(world) == [A]
        seen = watch_rotation(world)
        for names in ({}, {"shop.test": [B, A]}, {"shop.test": ["192.0.2.99"]}):
            network.names = names
            await advance_time(60)
            assert in_rotation(world) == [A]
        network.names["shop.test"] = [B]
        await wait_until(lambda: in_rotation(world) == [B], within=16)
        assert all(seen)
        network.names["shop.test"], network.up = [C], {C}
        await wait_until(lambda: in_rotation(world) == [C], within=5)
        assert world.controllers["shop"].service.desired.last_version == 1


@pytest.mark.virtual_time
async def test_address_that_is_not_ready_gives_way_to_a_healthy_one(world: ControlPlaneRig) -> None:
    with simulate_network(world) as network:
        network.names["shop.test"] = [A, B]
        network.unready = {A}
        await world.start(table("shop.test"))
        await wait_until(lambda: in_rotation(world) == [B], within=2)
        network.unready = {B}
        await wait_until(lambda: in_rotation(world) == [A], within=10)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_moves_between_own_replicas_and_external_servers(world: ControlPlaneRig) -> None:
    with simulate_network(world) as network:
        await world.start(service_table("shop", replicas=4))
        await world.settle()
        seen = watch_rotation(world)
        network.up.remove(C)
        await apply(world, table(C))
        assert in_rotation(world) == ["shop"] * 4
        await apply(world, table(A, B))
        assert (in_rotation(world), world.running_images()) == ([A, B], {})
        await apply(world, service_table("shop", replicas=4))
        assert world.running_images() == {"shop": ["shop:1"] * 4}
        await roll_back(world)
        assert (in_rotation(world), world.running_images()) == ([A, B], {})
        assert all(seen)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_commands_for_own_replicas_do_not_apply(world: ControlPlaneRig) -> None:
    with simulate_network(world):
        await world.start(table(A))
        await world.settle()
        for method, path, body in (
            ("POST", "add", {"n": 1}),
            ("DELETE", "rm", {"n": 1}),
            ("POST", "replicas/shop-1/restart", None),
            ("POST", "deploy", {}),
            ("GET", "logs", None),
            ("GET", "images", None),
        ):
            status, _ = await world.admin_request(method, f"/lb/services/shop/{path}", body)
            assert (path, status, world.last_error_code) == (path, 400, ErrorCode.NOT_APPLICABLE)
        for path in ("status", "versions", "replicas", "ring"):
            await world.call("GET", f"/shop/{path}")
        assert in_rotation(world) == [A]
