"""`status` looks into a version of an earlier release, but rarely, and without waiting for long."""

import asyncio
from unittest import mock

import pytest

from loadbalancer.api.findings import Finding, Kind
from loadbalancer.errors import BackendError
from loadbalancer.platform.backup.unsaved_data import UnsavedData
from loadbalancer.platform.control.state_upgrade import StateUpgrade
from loadbalancer.platform.endpoints import slow_checks
from tests.support.assertions import assert_mentions
from tests.support.control.moves import up
from tests.support.control.rig import service_table

pytestmark = pytest.mark.virtual_time

DATABASE = UnsavedData([Finding(Kind.DELETES_FILES, "shop", "db.sqlite3", cost="data")], [], [])


@pytest.fixture
def check_data(monkeypatch):
    monkeypatch.setattr(StateUpgrade, "read_earlier_versions", mock.AsyncMock(return_value={"shop": 1}))
    monkeypatch.setattr(slow_checks, "check_unsaved_data", check := mock.AsyncMock(return_value=DATABASE))
    return check


async def read_problems(world):
    _, report = await world.admin_request("GET", "/lb/status")
    return [str(problem) for problem in report["problems"]]


async def start_shop(world):
    await world.start("", empty=True)
    await up(world, service_table("shop"))


async def test_result_is_reused_until_it_is_old(world, check_data):
    await start_shop(world)
    for _ in range(2):
        (problem,) = await read_problems(world)
        assert_mentions(problem, "db.sqlite3", "`backup` fails")
    assert check_data.await_count == 1

    check_data.return_value = UnsavedData(
        [], [Finding(Kind.LEAVES_FILES, "shop", "only a note")], DATABASE.skipped
    )
    await asyncio.sleep(slow_checks.MAX_AGE_SECONDS)
    assert await read_problems(world) == []


async def test_checks_end_with_the_replicas_of_the_earlier_version(world, check_data):
    await start_shop(world)
    await read_problems(world)

    await up(world, service_table("shop") + "compress = true")
    assert len(await read_problems(world)) == 1

    await up(world, service_table("shop", image="shop:2"))
    assert (await read_problems(world), check_data.await_count) == ([], 2)


async def test_edit_of_disposable_repeats_the_check_at_once(world, check_data):
    await start_shop(world)
    await read_problems(world)

    check_data.return_value = UnsavedData([], [], [])
    await up(world, service_table("shop") + 'disposable = "*"')
    assert await read_problems(world) == []


async def test_status_says_that_a_check_hangs(world, check_data):
    async def hang(_controllers):
        await asyncio.Event().wait()

    check_data.side_effect = hang
    await start_shop(world)

    for _ in range(2):
        (problem,) = await read_problems(world)
        assert_mentions(problem, "incomplete", "shop", "upgrade_pending")
    assert check_data.await_count == 1


async def test_unreadable_copy_is_read_again(world, check_data):
    StateUpgrade.read_earlier_versions.side_effect = [BackendError("the engine fails"), {"shop": 1}]
    await start_shop(world)

    assert [len(await read_problems(world)) for _ in range(2)] == [0, 1]


@pytest.mark.parametrize("key", ["admin-token", "metrics-token"])
async def test_placeholder_token_is_named(world, key):
    await world.start(f'{key} = "${{THE_TOKEN_OF_THE_SERVER}}"\n{service_table("shop")}')

    (problem,) = await read_problems(world)
    assert_mentions(problem, key, "placeholder")
