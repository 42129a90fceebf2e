"""The default count, and the limits that lower a count, in virtual time."""

import signal

import pytest

from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.platform.state.default_counts import choose_counts
from loadbalancer.platform.state.service_list import DesiredServiceList, ServiceEntry
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time

pytestmark = pytest.mark.virtual_time


async def up(world, query="", **options):
    table = {"image": "shop:1", "host": "shop", **options}
    request = {"file": "lb.toml", "services": {"shop": {"options": table}}}
    response = await world.admin_request("PUT", f"/lb/projects/shop{query}", request)
    code = world.last_error_code
    await world.settle()
    return code, response[1]


async def scale(world, count):
    await world.call("POST", "/shop/processes/web/scale", {"replicas": count})


def count_replicas(world):
    return world.controllers["shop"].pool.size


def shop(**options):
    return service_table("shop", **options).replace("replicas = 1\n", "")


async def test_new_service_of_a_project_gets_one_replica(world):
    await world.start(service_table("other"))
    await up(world)
    assert count_replicas(world) == 1


@pytest.mark.parametrize("count", [3, 5])
async def test_service_of_a_project_keeps_its_count(world, count):
    await world.start(service_table("other"))
    await up(world, replicas=count)
    await world.restart("kill")
    await world.settle()

    assert (await up(world))[1]["changes"] == []
    await up(world, image="shop:2")
    assert count_replicas(world) == count


async def configure(world, way, text):
    world.file.write_text(text)
    if way == "apply":
        await world.apply(text)
    elif way == "SIGHUP":
        world.lb.signal(signal.SIGHUP)
    else:
        await world.restart("kill")
    await advance_time(5)
    await world.settle()


WAYS = pytest.mark.parametrize("way", ["apply", "SIGHUP", "start"])


@WAYS
@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({}, 3),
        ({"max_replicas": 2}, 2),
        ({"volume": "data:/data:ro"}, 3),
        ({"volume": "data:/data"}, 1),
        ({"volume": "data:/data", "max_replicas": 2}, 1),
        ({"volume": "data:/data", "replicas": 3}, 3),
    ],
)
async def test_new_service_of_the_server_gets_one_replica_if_it_declares_data(world, way, options, count):
    await world.start(service_table("other"))
    await configure(world, way, service_table("other") + shop(**options))
    assert count_replicas(world) == count


@WAYS
@pytest.mark.parametrize(
    ("before", "after", "count"),
    [
        ({}, {}, 1),
        ({"replicas": 3}, {}, 3),
        ({}, {"replicas": 3}, 3),
        ({"replicas": 3}, {"max_replicas": 2}, 2),
    ],
)
async def test_service_of_the_server_keeps_its_count_without_the_key(world, way, before, after, count):
    await world.start(shop(volume="data:/data", **before))
    await world.settle()

    await configure(world, way, shop(volume="data:/data", image="shop:2", **after))
    assert world.running_images() == {"shop": ["shop:2"] * count}


@pytest.mark.parametrize("before", [{}, {"upstream": ["http://origin.test"]}], ids=["sample", "upstream"])
@pytest.mark.parametrize("program", [{"command": "serve"}, {"image": "shop:1"}])
async def test_program_with_data_inherits_no_count_from_what_it_replaces(before, program):
    def make_entry(options, **fields):
        return ServiceEntry(name="default", options=ServiceOptions.model_validate(options), **fields)

    state = DesiredServiceList(services=[make_entry(before)])
    (chosen,) = choose_counts(
        [make_entry({**program, "volume": ["data:/data"]}, has_default_count=True)], state
    )
    assert chosen.options.replicas == 1


@pytest.mark.parametrize("image", ["shop:1", "shop:2"])
@pytest.mark.parametrize("scaling", [{}, {"target-concurrency": 5}])
async def test_lower_limit_lowers_the_count(world, image, scaling):
    await world.start(service_table("other"))
    await up(world, **scaling)
    await scale(world, 3)

    code, result = await up(world, image=image, **scaling, **{"max-replicas": 2})
    assert (code, result["failures"]) == (None, [])
    assert world.running_images()["shop"] == [image] * 2


@WAYS
async def test_lower_limit_of_the_server_lowers_the_count(world, way):
    await world.start(service_table("shop"))
    await scale(world, 3)

    await configure(world, way, service_table("shop", max_replicas=2))
    assert count_replicas(world) == 2


async def test_dry_run_of_apply_refuses_a_ring_that_is_too_small(world):
    await world.start(service_table("shop", policy="round-robin"))
    await scale(world, 60)

    text = service_table("shop", policy="consistent-hash", ring="classic", max_replicas=2)
    for query in ("?check=true", ""):
        (failure,) = (await world.apply(text, query))["failures"]
        assert "ring allows only" in failure
        assert "--service shop" in failure
    assert count_replicas(world) == 60
