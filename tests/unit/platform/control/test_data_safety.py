"""The default update order protects volumes, on a whole control plane in virtual time."""

import asyncio
from typing import Any

import pytest

from loadbalancer.fleet.model.instance import Instance
from tests.support.control.process_types import process_table, running, start, watch_overlap
from tests.support.control.rig import ControlPlaneRig, service_table


@pytest.mark.slow
@pytest.mark.parametrize(
    ("service", "process", "peak"),
    [
        ({"volume": "data:/data"}, {}, 1),
        ({"volume": "/srv/data:/data:rw"}, {}, 1),
        ({"volume": "/data"}, {}, 1),
        ({"update_order": "stop-first"}, {}, 1),
        ({}, {}, 2),
        ({"volume": "data:/data:ro"}, {}, 2),
        ({"volume": "data:/data"}, {"replicas": 2}, 3),
        ({"volume": "data:/data"}, {"update_order": "start-first"}, 2),
        ({"volume": "data:/data", "update_order": "start-first"}, {}, 2),
        ({"update_order": "stop-first"}, {"update_order": "start-first"}, 2),
    ],
)
@pytest.mark.virtual_time
async def test_update_order_of_a_worker(
    world: ControlPlaneRig, service: dict[str, Any], process: dict[str, Any], peak: int
) -> None:
    await start(world, service_table("shop", **service) + process_table("db", **process))
    peaks: list[int] = []
    watch_overlap(world, "db", peaks)
    await world.call("POST", "/shop/replicas/shop-db-1/restart")
    assert peaks == [peak]
    await world.settle()
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await world.settle()
    assert running(world)["db", 2] == process.get("replicas", 1)
    assert max(peaks) == peak


@pytest.mark.virtual_time
async def test_choosing_start_first_takes_effect_without_a_deployment(world: ControlPlaneRig) -> None:
    """Earlier releases stored no `start-first`, so it must not count as a change after an upgrade."""
    await start(world, service_table("shop", volume="data:/data") + process_table("db"))
    containers = [*world.engines["shop"].running]
    chosen = {"update_order": "start-first"}
    await world.restart(
        "kill", service_table("shop", volume="data:/data", **chosen) + process_table("db", **chosen)
    )
    await world.settle()
    assert [*world.engines["shop"].running] == containers
    peaks: list[int] = []
    watch_overlap(world, "db", peaks)
    await world.call("POST", "/shop/replicas/shop-db-1/restart")
    assert peaks == [2]


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_renamed_worker_with_a_volume_does_not_overlap_its_former_self(world: ControlPlaneRig) -> None:
    service = service_table("shop", volume="data:/data")
    await start(world, service + process_table("db"))
    peaks: list[int] = []
    watch_overlap(world, "db", peaks)
    applied = asyncio.ensure_future(world.apply(service + process_table("postgres")))
    await world.settle()
    await applied
    assert running(world) == {("web", 2): 1, ("postgres", 2): 1}
    assert peaks[-1] == 0


@pytest.mark.parametrize(
    ("options", "peak"),
    [
        ({"volume": "data:/data"}, 1),
        ({"volume": "data:/data", "replicas": 2}, 3),
        ({"volume": "data:/data", "update_order": "start-first"}, 2),
        ({"volume": "data:/data:ro"}, 2),
        ({"volume": "/var/run/docker.sock:/var/run/docker.sock"}, 2),
    ],
)
@pytest.mark.virtual_time
async def test_update_order_of_a_web_replica(world, options, peak):
    await start(world, service_table("shop", **options))
    watch_overlap(world, "web", peaks := [])
    await world.call("POST", "/shop/replicas/shop-1/restart")
    assert peaks == [peak]

    await world.settle()
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await world.settle()
    assert max(peaks) == peak


@pytest.mark.parametrize(("old", "new"), [(10, 300), (300, 10)])
@pytest.mark.virtual_time
async def test_replaced_worker_gets_the_longer_stop_timeout(
    world: ControlPlaneRig, old: int, new: int
) -> None:
    await start(world, service_table("shop") + process_table("worker", stop_timeout=old))
    backend = world.lb.backends["shop"]
    stop = backend.stop
    graces = {}

    async def record(instance: Instance, grace: float) -> None:
        graces[instance.identity.process] = grace
        await stop(instance, grace)

    backend.stop = record  # type: ignore[method-assign]
    await world.apply(service_table("shop") + process_table("worker", stop_timeout=new))
    await world.settle()
    assert graces["worker"] == 300
