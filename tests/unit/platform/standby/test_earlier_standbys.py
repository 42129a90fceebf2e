"""What a leader tells a standby of an earlier release, and for how long it expects one."""

import asyncio
from typing import Any

import pytest

from loadbalancer.platform.standby.earlier_standbys import (
    CONNECT_SECONDS,
    EarlierStandbys,
    is_earlier_release,
)
from loadbalancer.platform.standby.messages import FORMAT_HEADER, STANDBY_TIMEOUT_SECONDS, LeaderUpdate


@pytest.mark.parametrize(("number", "is_earlier"), [(None, True), (b"2", True), (b"3", False), (b"4", False)])
def test_the_header_tells_the_release(number: bytes | None, is_earlier: bool) -> None:
    scope: Any = {"headers": [(FORMAT_HEADER.encode(), number)] if number else []}
    assert is_earlier_release(scope) is is_earlier


@pytest.mark.virtual_time
async def test_the_wait_for_standbys_begins_when_the_leader_accepts_them() -> None:
    is_leader = False
    standbys = EarlierStandbys(lambda: is_leader, lambda: True)
    standbys.expect()

    assert standbys.find_obstacle()
    await asyncio.sleep(60)
    is_leader = True
    assert standbys.find_obstacle()

    await asyncio.sleep(CONNECT_SECONDS)
    assert not standbys.find_obstacle()


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_pending", [True, False])
async def test_a_standby_gets_no_replica_and_holds_up_the_commit(is_pending: bool) -> None:
    standbys = EarlierStandbys(lambda: True, lambda: is_pending)
    sent = set()

    async def send(event: Any) -> None:
        sent.add(event["text"])

    assert not standbys.find_obstacle()
    serving = asyncio.create_task(standbys.serve("peer", asyncio.Queue[Any]().get, send))
    await asyncio.sleep(STANDBY_TIMEOUT_SECONDS - 1)
    assert "runs an earlier release" in standbys.find_obstacle()

    await serving
    assert "may yet connect" in standbys.find_obstacle()

    (update,) = map(LeaderUpdate.model_validate_json, sent)
    assert (update.leaving, update.services is None) == (is_pending, is_pending)
    assert not (update.rotation and update.rotation.members)
