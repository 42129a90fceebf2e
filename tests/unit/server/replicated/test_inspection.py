"""The values and the gossip that replicas report to a page."""

import asyncio

import pytest

from server.lazy.errors import ReplicaBehindError
from server.likes.value import Likes
from server.replicated.inspection import MAX_REPORTED_MESSAGES, InspectableNode, Inspector
from tests.support.server.likes import LikesCluster, like

INSPECTOR = Inspector(("topic",), lambda node, topic: node.replica.value.counts.get(topic, 0), " ".join)


class InspectableCluster(LikesCluster):
    def make(self, environment):
        return InspectableNode(
            environment, Likes(), membership=self.membership, inspector=INSPECTOR, wall_clock=environment.now
        )


async def inspect(node):
    return {id: report.inspection for id, report in (await node.collect_progress(("x",))).items()}


@pytest.mark.virtual_time
async def test_reports_follow_a_partition():
    a, _, c = await InspectableCluster().start("a", "b", "c")
    await asyncio.sleep(10)
    assert [report.gossip for report in (await inspect(a)).values()] == [[], [], []]

    c.status = "cut off"
    for _ in range(5):
        await like(a)
    await asyncio.sleep(10)

    reports = await inspect(c)
    assert [reports[id].value for id in "abc"] == [5, 5, 0]
    dropped = sorted((event.sender, event.is_dropped, event.count) for event in reports["c"].gossip)
    assert dropped == [("a", True, 5), ("b", True, 5)]

    await asyncio.sleep(10)
    retried = (await inspect(c))["c"].gossip
    assert {event.time for event in retried} == {event.time for event in reports["c"].gossip}

    c.status = "active"
    await asyncio.sleep(10)
    report = (await inspect(a))["c"]
    (arrived,) = [event for event in report.gossip if not event.is_dropped]
    assert (report.value, arrived.count, arrived.updates) == (5, 5, ["like x"] * 3)


@pytest.mark.virtual_time
async def test_looking_does_not_make_a_replica_catch_up():
    a, b, c = await InspectableCluster().start("a", "b", "c")
    c.status = "cut off"
    label = await like(a)

    # Without the periodic gossip, the healed replica gets the like only if it asks for it.
    a.tick = b.tick = lambda: None
    await asyncio.sleep(10)
    c.status = "active"
    with pytest.raises(ReplicaBehindError):
        await c.prepare_query("/likes/x", label, may_fetch=False)
    assert [(await inspect(node))["c"].value for node in (c, a, c)] == [0, 0, 0]

    await c.prepare_query("/likes/x", label)
    assert (await inspect(a))["c"].value == 1


@pytest.mark.parametrize("forgotten", [{}, {"former": 3}])
@pytest.mark.virtual_time
async def test_read_that_waits_for_gossip_is_served_after_healing(forgotten):
    a, _, c = await InspectableCluster().start("a", "b", "c")
    c.status = "cut off"
    label = await like(a)
    await asyncio.sleep(10)

    c.status = "active"
    await c.prepare_query("/likes/x", label | forgotten, may_fetch=False)
    assert c.replica.value.counts["x"] == 1


@pytest.mark.virtual_time
async def test_reports_are_bounded_and_show_a_snapshot():
    cluster = InspectableCluster()
    a, _ = await cluster.start("a", "b")
    for _ in range(2 * MAX_REPORTED_MESSAGES):
        await like(a)
    await asyncio.sleep(10)
    await cluster.start("c")

    reports = await inspect(a)
    assert len(reports["b"].gossip) == MAX_REPORTED_MESSAGES
    assert [event.has_snapshot for event in reports["c"].gossip] == [True]
    assert (await a.collect_progress())["b"].inspection is None
