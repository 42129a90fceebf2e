"""A plan foresees that a service has more replicas than its new limit allows, in virtual time."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.control.rig import service_table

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


@pytest.mark.parametrize("query", ["?check=true", ""])
@pytest.mark.parametrize("edit", [{}, {"target_concurrency": 5}])
async def test_up_refuses_until_the_advised_scale(world, query, edit):
    edit = {key.replace("_", "-"): value for key, value in edit.items()} | {"max-replicas": 2}
    await world.start(service_table("other"))
    await up(world, replicas=1)
    await scale(world, 3)

    code, message = await up(world, query, replicas=1, **edit)
    assert code is ErrorCode.CAPACITY_EXCEEDED
    assert "max-replicas" in message
    assert "ring" not in message
    assert "target-concurrency" not in message
    assert "scale 2" in message
    assert "shop" not in await world.get_config_errors()

    await scale(world, 2)
    code, result = await up(world, replicas=1, **edit)
    assert (code, result["failures"]) == (None, [])


async def test_lower_count_in_the_same_edit_needs_no_scale(world):
    await world.start(service_table("other"))
    await up(world, replicas=3)

    code, _ = await up(world, **{"replicas": 2, "max-replicas": 2})
    assert (code, count_replicas(world)) == (None, 2)


async def test_advice_for_an_autoscaled_service_works_below_its_minimum(world):
    await world.start(service_table("other"))
    await up(world, **{"target-concurrency": 5, "min-replicas": 3})

    edit = {"target-concurrency": 5, "max-replicas": 2}
    code, message = await up(world, **edit)
    assert code is ErrorCode.CAPACITY_EXCEEDED
    assert "target-concurrency = 0, replicas = 2" in message

    await up(world, **{"target-concurrency": 0, "replicas": 2})
    assert count_replicas(world) == 2
    await scale(world, 2)
    code, result = await up(world, **edit)
    assert (code, result["failures"], count_replicas(world)) == (None, [], 2)


@pytest.mark.parametrize(
    ("edit", "option"),
    [({"max_replicas": 2}, "max-replicas"), ({"policy": "consistent-hash", "ring": "classic"}, "ring")],
)
async def test_dry_run_of_apply_has_the_failure_of_the_real_one(world, edit, option):
    await world.start(service_table("shop", policy="round-robin"))
    await scale(world, 60)

    for query in ("?check=true", ""):
        (failure,) = (await world.apply(service_table("shop", **edit), query))["failures"]
        assert f"{option} allows only" in failure
        assert "--service shop" in failure
    assert count_replicas(world) == 60
