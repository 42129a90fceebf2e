"""A member list that cannot be delivered causes one warning, unless its replica is only slow to start."""

import random
import socket

import pytest
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.member_list_announcer import MemberListAnnouncer, MemberListClient
from loadbalancer.fleet.model.shared_secret import FleetToken
from loadbalancer.fleet.rules.member_list_delivery import MemberListEntry, MemberListUpdate
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.fleet.fakes import advance_time

REFUSED = Reason("refused", ReasonCode.NOT_LISTENING)


@pytest.mark.parametrize(
    ("state", "later_failure", "warnings"), [("starting", None, 0), ("starting", "404", 1), ("up", None, 1)]
)
@pytest.mark.virtual_time
async def test_refusals_are_expected_only_during_a_start(state, later_failure, warnings):
    refusals = iter([REFUSED] * 20)

    async def send(update):
        return next(refusals, later_failure)

    async def announce():
        members = [MemberListEntry("Server-1", 1, "a", "127.0.0.1:1", state)]
        announcer = MemberListAnnouncer(send, lambda: members, 1, random.Random(1))
        announcer.start()
        await advance_time(120)
        await announcer.close()

    with capture_logs() as records:
        await announce()
    assert [record["code"] for record in records] == [LogCode.MEMBERSHIP_UPDATE_FAILED] * warnings


async def test_client_recognizes_a_replica_that_does_not_listen():
    client = MemberListClient("/members", FleetToken(), 60)
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        member = MemberListEntry("Server-1", 1, "a", f"127.0.0.1:{bound.getsockname()[1]}", "starting")
        reason = await client.send(MemberListUpdate(member, 1, [member]))

    assert reason.code is ReasonCode.NOT_LISTENING
