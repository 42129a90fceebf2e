"""How the leader treats an engine that does not respond, and a standby that connects during the shutdown."""

import asyncio
from random import Random
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.backends.docker.state.leader_lock import LeaderLock, LockHolder
from loadbalancer.errors import BackendError, EngineUnavailableError, NotLeaderError
from loadbalancer.platform.standby.election import LeaderElection
from loadbalancer.platform.standby.failover import (
    LOCK_READ_TIMEOUT_SECONDS,
    STANDBY_RECONNECT_SECONDS,
    FailoverManager,
    LeaderTerm,
)
from loadbalancer.platform.standby.leader_server import LeaderServer
from loadbalancer.platform.standby.messages import LeaderUpdate, StandbyStatus
from loadbalancer.proxy.services.registry import ServiceRegistry
from tests.support.fleet.fakes import now

OURS = LockHolder("process", "here", "1", "now")
OTHER = LockHolder("process", "here", "2", "now")


class HangingLock:
    """A leader lock on an engine that does not respond."""

    async def get_holder(self) -> LockHolder | None:
        await asyncio.Event().wait()
        return None


@pytest.mark.virtual_time
async def test_concurrent_lock_checks_share_timeout() -> None:
    claim, unused = HangingLock(), cast(Any, None)
    player = FailoverManager("shop", cast(Any, claim), LeaderElection(OURS), unused, unused, unused, unused)
    waiting = [asyncio.create_task(player._poll_lock()) for _ in range(100)]
    ended = await asyncio.gather(*waiting, return_exceptions=True)
    assert {type(error) for error in ended} == {EngineUnavailableError}
    assert now() == LOCK_READ_TIMEOUT_SECONDS
    await player._admin_proxy.close()


class Member:
    """A load balancer with the real election and leader server. Its lock and its term are mocks."""

    def __init__(self, holder: LockHolder | None = None) -> None:
        self.holder = holder
        lock = AsyncMock(LeaderLock)
        lock.get_holder.side_effect = lambda: self.holder
        lock.try_acquire.side_effect = self._acquire
        self.term = AsyncMock(LeaderTerm, publishers={})
        self.new_term = Mock(return_value=self.term)
        self.election = LeaderElection(OURS)
        client = Mock(knows_replicas=asyncio.Event(), follow=lambda _: asyncio.Event().wait())
        registry = ServiceRegistry((), Random(0))
        self.failover = FailoverManager("shop", lock, self.election, self.new_term, client, registry, Mock())
        self.server = LeaderServer(registry, lambda: self.failover.admin is not None)

    def _acquire(self, _previous: LockHolder | None) -> bool:
        self.holder = OURS
        return True

    async def stop(self) -> None:
        await self.failover.begin_shutdown(self.server)
        await self.failover.close(self.server)

    async def serve_late_standby(self) -> None:
        """Connect a standby a second after the term has begun. It takes the lock when the leader resigns."""
        while self.failover.admin is None:
            await self.failover.takeover
        await asyncio.sleep(1)
        messages = asyncio.Queue[Any]()
        status = StandbyStatus(willing=True)
        messages.put_nowait({"type": "websocket.receive", "text": status.model_dump_json()})

        async def send(event: Any) -> None:
            if LeaderUpdate.model_validate_json(event["text"]).leaving:
                self.holder = OTHER
                await messages.put({"type": "websocket.disconnect"})

        await self.server._serve_standby(cast(Any, {"client": None}), messages.get, send)


@pytest.mark.virtual_time
async def test_new_leader_leaves_replicas_to_standby_that_has_not_reconnected() -> None:
    member = Member()
    await member.failover.open(allow_standby=True)
    await asyncio.gather(member.stop(), member.serve_late_standby())
    member.term.stop_background.assert_not_called()
    member.term.close.assert_awaited_once_with(lost_leadership=True)


@pytest.mark.virtual_time
async def test_stop_during_takeover_leaves_replicas_to_next_standby() -> None:
    member = Member(OTHER)
    await member.failover.open(allow_standby=True)
    member.election.record_resignation(OTHER)
    await member.failover.takeover
    assert (member.holder, member.failover.admin) == (OURS, None)
    await asyncio.gather(member.stop(), member.serve_late_standby())
    member.term.close.assert_awaited_once_with(lost_leadership=True)


@pytest.mark.virtual_time
async def test_last_leader_waits_only_if_it_expects_standbys() -> None:
    for allow_standby, delay in (False, 0), (True, STANDBY_RECONNECT_SECONDS):
        member = Member()
        await member.failover.open(allow_standby=allow_standby)
        started_at = now()
        await member.stop()
        assert now() - started_at == pytest.approx(delay)
        member.term.close.assert_awaited_once_with(lost_leadership=False)


@pytest.mark.virtual_time
async def test_takeover_while_replicas_stop_is_no_failure() -> None:
    member = Member()

    async def close(**_: bool) -> None:
        member.holder = OTHER
        await asyncio.sleep(5)
        (fence,) = member.new_term.call_args.args
        with pytest.raises(NotLeaderError):
            await fence()
        raise BackendError("a replica was left behind", code=ErrorCode.REPLICA_STOP_FAILED)

    member.term.close.side_effect = close
    await member.failover.open(allow_standby=False)
    await member.stop()
    assert member.failover.remote_leader == OTHER


@pytest.mark.virtual_time
async def test_replica_that_nobody_takes_over_fails_the_shutdown() -> None:
    member = Member()
    member.term.close.side_effect = BackendError("left behind", code=ErrorCode.REPLICA_STOP_FAILED)
    await member.failover.open(allow_standby=False)
    with pytest.raises(BackendError, match="left behind"):
        await member.stop()
