"""The work of a change grows no faster than its input."""

import asyncio
from unittest import mock

import pytest

from loadbalancer.config import diff
from loadbalancer.platform.control import route_publisher
from tests.support.control.rig import open_rig, service_table
from tests.support.operations import count_operations


@pytest.mark.virtual_time
async def test_plan_indexes_the_variables_equally_often_however_many_change(world):
    await world.start(service_table("shop"))

    async def count_indexes(variables):
        text = service_table("shop", env=[f"V{number}=x" for number in range(variables)])
        with mock.patch.object(diff, "_index_entries", wraps=diff._index_entries) as index:
            (change,) = (await world.apply(text, "?check=true"))["plan"]["changes"]
        assert len(change["edits"]) == variables
        return index.call_count

    assert await count_indexes(100) == await count_indexes(10) > 0


@pytest.mark.virtual_time
async def test_services_that_start_together_share_their_publications(world):
    async def use_up_time_slice():
        await asyncio.sleep(0)

    await world.start(service_table("s0"))
    publisher = world.lb.active._manager._publisher

    with (
        mock.patch.object(route_publisher, "yield_if_needed", use_up_time_slice),
        mock.patch.object(route_publisher, "is_published", return_value=False),
        mock.patch.object(publisher, "publish", wraps=publisher.publish) as publish,
    ):
        await asyncio.gather(*(publisher.publish_gradually() for _ in range(10)))
    assert publish.call_count == 1


def test_unchanged_apply_grows_with_the_number_of_services():
    def count_lines(services):
        text = "".join(service_table(f"s{number}", replicas=0) for number in range(services))
        with open_rig() as (world, runner):
            runner.run(world.start(text))
            runner.run(world.apply(text))
            return count_operations(lambda: runner.run(world.apply(text)))

    small, medium, large = map(count_lines, (2, 12, 22))
    assert large - medium <= 1.02 * (medium - small)
