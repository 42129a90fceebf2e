"""Two load balancers stop in quick succession, as with `docker compose down`."""

from pathlib import Path

from tests.support.election import EXTEND_ELECTION_TIMEOUTS, extend_election_timeouts
from tests.support.fake_engine import FakeEngine
from tests.support.harness import eventually

SIGTERM_DURING_TAKEOVER = """
import asyncio, os, runpy, signal
from loadbalancer.backends.docker.state.volume_leader_lock import VolumeLeaderLock

async def try_acquire(self, expected, original=VolumeLeaderLock.try_acquire):
    won = await original(self, expected)
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(2)
    return won

VolumeLeaderLock.try_acquire = try_acquire
runpy.run_module("loadbalancer", run_name="__main__")
"""
"""A load balancer that gets SIGTERM after it has won the leader lock, but before the engine confirms that."""


def test_sigterm_during_takeover_removes_replicas(tmp_path: Path) -> None:
    with FakeEngine(tmp_path) as engine:
        second = engine.load_balancer("--standby", replicas=0)
        second.replace_program("-c", EXTEND_ELECTION_TIMEOUTS + SIGTERM_DURING_TAKEOVER)
        with extend_election_timeouts(engine.load_balancer("--standby", replicas=0)) as first, second:
            assert first.call("POST", "/add", {"n": 1}).status == 200
            eventually(lambda: second.call("GET", "/home").status == 200, "it follows")
            assert first.stop() == 0
            assert second.process.wait(second.wait_timeout) == 0
        assert engine.names() == []
