"""What a standby concludes from a leader that does not answer its connection."""

import asyncio
import socket
import time
from dataclasses import replace
from typing import Any, cast

import pytest

from loadbalancer.platform.standby import election, leader_client
from loadbalancer.platform.standby.election import LeaderElection
from loadbalancer.platform.standby.leader_client import LeaderClient
from tests.support.standby import make_holder

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_stalled", [False, True])
async def test_own_stall_is_not_silence_of_leader(monkeypatch: pytest.MonkeyPatch, is_stalled: bool) -> None:
    monkeypatch.setattr(leader_client, "CONNECT_TIMEOUT_SECONDS", 0.3)
    monkeypatch.setattr(election, "LEADER_TIMEOUT_SECONDS", 0.6)
    standby = LeaderElection(make_holder(1))
    unused = cast(Any, None)
    client = LeaderClient(unused, standby, unused, unused)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        leader = replace(make_holder(2), address=f"127.0.0.1:{frozen.getsockname()[1]}")
        standby.record_holder(0, 0, leader)
        if is_stalled:
            asyncio.get_running_loop().call_later(0.01, time.sleep, 0.8)
            await client.follow(leader)
            assert standby.step(0) is None
        else:
            async with asyncio.timeout(30):  # A busy machine may stall this process too.
                while standby.step(0) is None:
                    await client.follow(leader)
