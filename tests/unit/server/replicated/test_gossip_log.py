"""The lines that `GOSSIP_LOG=on` prints."""

import asyncio

import pytest

from server.likes.value import Likes
from server.replicated.gossip_log import LoggingNode
from tests.support.server.likes import LikesCluster, like
from tests.support.server.world import FakeEnvironment


class LoggingCluster(LikesCluster):
    def make(self, environment: FakeEnvironment) -> LoggingNode:
        return LoggingNode(environment, Likes(), membership=self.membership)


@pytest.mark.virtual_time
async def test_prints_each_step_and_is_quiet_when_idle(capsys: pytest.CaptureFixture[str]) -> None:
    a, b = await LoggingCluster().start("a", "b")
    await asyncio.sleep(10)
    assert capsys.readouterr().out == ""
    await b.prepare_query("/likes/x\n", await like(a))
    assert capsys.readouterr().out.splitlines() == [
        'update ["like", "x"]: client label {}',
        'gossip to b: a:1 ["like", "x"], replica timestamp {a:1}',
        'gossip from a: a:1 ["like", "x"], replica timestamp {a:1}',
        "applied: value timestamp {a:1}",
        "ack to a: replica timestamp {a:1}",
        "ack from b: replica timestamp {a:1}",
        "applied: value timestamp {a:1}",
        'committed a:1 ["like", "x"]',
        'query "/likes/x\\n": client label {a:1}, value timestamp {a:1}',
    ]
    await asyncio.sleep(10)
    capsys.readouterr()
    await asyncio.sleep(30)
    assert capsys.readouterr().out == ""
