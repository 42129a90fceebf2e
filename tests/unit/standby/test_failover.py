"""How long the leader waits for a container engine that does not respond."""

import asyncio
from typing import Any, cast

from loadbalancer.backends.docker.leader_lock import LockHolder
from loadbalancer.errors import EngineUnavailableError
from loadbalancer.standby.election import LeaderElection
from loadbalancer.standby.failover import LOCK_READ_TIMEOUT_SECONDS, FailoverManager
from tests.support.fleet.fakes import now, scenario


class HangingLock:
    """A leader lock on an engine that does not respond."""

    async def get_holder(self) -> LockHolder | None:
        await asyncio.Event().wait()
        return None


@scenario
async def test_concurrent_lock_checks_share_timeout() -> None:
    claim, unused = HangingLock(), cast(Any, None)
    ours = LockHolder("process", "here", "1", "now")
    player = FailoverManager("shop", cast(Any, claim), LeaderElection(ours), unused, unused, unused, unused)
    waiting = [asyncio.create_task(player._poll_lock()) for _ in range(100)]
    ended = await asyncio.gather(*waiting, return_exceptions=True)
    assert {type(error) for error in ended} == {EngineUnavailableError}
    assert now() == LOCK_READ_TIMEOUT_SECONDS
    await player._admin_proxy.close()
