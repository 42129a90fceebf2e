"""A restart of the sample reports only what is true, in virtual time."""

from unittest import mock

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.member_list_announcer import MemberListClient


@pytest.mark.parametrize("options", [{}, {"replicas": 3}])
@pytest.mark.virtual_time
async def test_added_replica_contradicts_only_a_count_that_is_set(world, options):
    await world.start("", **options)
    await world.call("POST", "/default/add", {"n": 1})
    await world.restart("stop", **options)

    assert world.controllers["default"].pool.size == 4
    assert bool(world.logged(LogCode.REPLICAS_UNCHANGED)) == bool(options)
    assert bool(world.logged(LogCode.DESIRED_STATE_RESTORED)) == bool(options)


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.virtual_time
async def test_log_is_json_only_while_an_application_runs(world, how):
    with mock.patch("loadbalancer.platform.service.core.switch_sample_log_to_json") as switch:
        await world.start("")
        await world.restart(how, 'image = "shop:1"')
        await world.settle()

        world.file.write_text("replicas = 3")
        await world.apply(world.file.read_text())
        await world.settle()

        switch.reset_mock()
        for _ in range(2):
            await world.restart(how)
            await world.settle()
        assert not switch.called

        await world.call("POST", "/default/deploy", {"image": "shop:2"})
        await world.settle()
        assert switch.called

        switch.reset_mock()
        await world.restart(how)
        assert switch.called


@pytest.mark.virtual_time
async def test_replicas_that_leave_at_the_start_are_still_peers(world, monkeypatch):
    send = mock.AsyncMock(return_value=None)
    monkeypatch.setattr(MemberListClient, "send", send)
    await world.start("", members_path="/members")

    send.reset_mock()
    await world.restart("kill", members_path="/members", replicas=1)
    await world.settle()

    lists = [call.args[0].members for call in send.call_args_list]
    draining = {
        member.hostname
        for members in lists
        for member in members
        if member.state == "draining" and member.address
    }
    assert len(draining) == 2
    assert len(lists[-1]) == 1
