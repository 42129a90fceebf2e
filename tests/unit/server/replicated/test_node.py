"""The replicated service node in virtual time: copies, retries, joining and catching up."""

import asyncio

import pytest

from server.lazy.errors import ReplicaBehindError
from server.ratings.value import Ratings
from server.replicated.gossip import MembershipView, ReplicaStage
from server.replicated.node import ReplicatedNode, UnderReplicatedError
from tests.support.server.likes import LikesCluster, like, node_of


@pytest.mark.virtual_time
async def test_update_is_acknowledged_with_two_copies() -> None:
    world = LikesCluster()
    a, b, c = await world.start("a", "b", "c")
    label = await like(a)
    assert sum(node.replica.log.last("a") == 1 for node in (a, b, c)) >= 2
    await world.until(lambda: world.counts() == [{"x": 1}] * 3)
    await c.catch_up(label)
    await world.until(lambda: all(len(node.replica.log) == 0 for node in (a, b, c)))
    assert not world.reports


@pytest.mark.virtual_time
async def test_partitioned_node_acknowledges_nothing() -> None:
    world = LikesCluster()
    a, *_ = await world.start("a", "b", "c")
    world.cut = {frozenset("ab"), frozenset("ac")}
    started_at = a.now()
    with pytest.raises(UnderReplicatedError):
        await like(a, "key")
    assert a.now() - started_at == pytest.approx(a.patience, abs=0.1)
    assert a.replica.value.dump() == {}
    assert a._waiters == []
    world.cut = set()
    await like(a, "key")  # a retry of the same like
    await world.until(lambda: world.counts() == [{"x": 1}] * 3)


@pytest.mark.virtual_time
async def test_session_reads_its_writes_on_every_node() -> None:
    world = LikesCluster(loss=0.1, repeat=0.2)
    nodes = await world.start("a", "b", "c")
    label: dict[str, int] = {}
    for number in range(30):
        label = await like(nodes[number % 3], f"id{number}", label)
        reader = nodes[(number + 1) % 3]
        await reader.catch_up(label)
        assert reader.replica.value.dump()["x"] >= number + 1
    await world.until(lambda: world.counts() == [{"x": 30}] * 3)
    assert not world.reports


@pytest.mark.virtual_time
async def test_lagging_node_catches_up_or_times_out() -> None:
    world = LikesCluster()
    a, b, c = await world.start("a", "b", "c")
    world.cut = {frozenset("ac")}
    label = await like(a)
    world.cut |= {frozenset("bc")}
    started_at = c.now()
    with pytest.raises(ReplicaBehindError):
        await c.catch_up(label)
    assert c.now() - started_at == pytest.approx(c.patience, abs=0.5)
    world.cut = {frozenset("ac")}  # c can still reach b, which has the like
    await c.catch_up(label)
    assert c.replica.value.dump() == {"x": 1}
    assert b.replica.value.dump() == {"x": 1}


@pytest.mark.virtual_time
async def test_new_node_is_ready_after_catching_up() -> None:
    world = LikesCluster()
    nodes = await world.start("a", "b", "c")
    label: dict[str, int] = {}
    for number in range(10):
        label = await like(nodes[number % 3], "", label)
    for gone, new_node in (("a", "d"), ("b", "e"), ("c", "f")):
        world.lose(gone)
        joined = (await world.start(new_node))[0]
        assert joined.replica.value.dump() == {"x": 10}
        await joined.catch_up(label)
    await world.until(lambda: all(len(node_of(n).replica.folded) == 3 for n in world.nodes.values()))
    await like(node_of(world.nodes["f"]), "", label)
    await world.until(lambda: world.counts() == [{"x": 11}] * 3)


@pytest.mark.virtual_time
async def test_new_node_waits_for_enough_members() -> None:
    world = LikesCluster()
    await world.start("a", "b", "c")
    world.cut = {frozenset("ad")}
    world.version += 1
    new_node = world.add(world.make, "d")[0]
    await asyncio.sleep(10.0)
    assert new_node.stage is ReplicaStage.JOINING
    world.cut = set()
    await world.until(lambda: new_node.stage.value == "ready")


@pytest.mark.virtual_time
async def test_new_node_waits_for_sole_copy() -> None:
    """A like is stored at b and c. b is lost, so a new node that reaches only a must wait for c."""

    world = LikesCluster()
    a, b, _ = await world.start("a", "b", "c")
    world.cut = {frozenset("ab"), frozenset("ac")}
    label = await like(b)
    world.lose("b")
    world.cut = {frozenset("ac"), frozenset("cd")}
    world.version += 1
    new_node = world.add(world.make, "d")[0]
    await asyncio.sleep(10.0)
    assert new_node.stage is ReplicaStage.JOINING
    world.cut = {frozenset("ac")}
    await world.until(lambda: new_node.stage.value == "ready")
    world.lose("c")
    for node in (a, new_node):
        await node.catch_up(label)
        assert node.replica.value.dump() == {"x": 1}


@pytest.mark.virtual_time
async def test_label_of_removed_replica_causes_no_delay() -> None:
    world = LikesCluster()
    a, *_ = await world.start("a", "b")
    await a.catch_up({"long-gone": 3})
    assert a.now() < 1.5
    world.cut = {frozenset("ab")}
    with pytest.raises(ReplicaBehindError):  # b is cut off, and might know the replica
        await a.catch_up({"also-gone": 3})


@pytest.mark.virtual_time
async def test_removed_node_becomes_lost() -> None:
    world = LikesCluster()
    a, *_ = await world.start("a", "b")
    a._membership = lambda: MembershipView(9, member=False)
    a.members_changed()
    assert a.stage is ReplicaStage.LOST


@pytest.mark.virtual_time
async def test_gossip_traffic_is_bounded() -> None:
    world = LikesCluster()
    nodes = await world.start("a", "b", "c")
    world.sent.clear()
    for number in range(100):
        await like(nodes[number % 3])
    await world.until(lambda: world.counts() == [{"x": 100}] * 3)
    records = sum(
        len(part)
        for envelope in world.sent
        if envelope.type == "Gossip" and hasattr(envelope.message, "records")
        for part in envelope.message.records.values()
    )
    assert 200 <= records <= 260
    await asyncio.sleep(10.0)
    world.sent.clear()
    await asyncio.sleep(10.0)
    assert len(world.sent) <= 60


@pytest.mark.virtual_time
async def test_retried_write_never_overwrites_later_write() -> None:
    """The first node is cut off and ahead in the order. Its record arrives after the next write."""

    async def rate(
        node: ReplicatedNode, id: str, label: dict[str, int], rating: int, movie: str = "m"
    ) -> dict[str, int]:
        await node.update(id, label, lambda: ["set", "u", movie, rating, "PUT", None])
        return node.replica.label(label)

    world = LikesCluster()
    world.make = lambda environment: ReplicatedNode(environment, Ratings(), membership=world.membership)  # type: ignore[method-assign]
    a, b, c = await world.start("a", "b", "c")
    world.cut = {frozenset("ab"), frozenset("ac")}
    for number in range(5):
        with pytest.raises(UnderReplicatedError):
            await rate(a, f"other{number}", {}, number, "other")
    with pytest.raises(UnderReplicatedError):
        await rate(a, "key", {}, 7)
    label = await rate(b, "key", {}, 7)
    label = await rate(b, "", label, 8)
    world.cut = set()
    await world.until(lambda: all(node.replica.value_timestamp.get("a") == 6 for node in (a, b, c)))
    for node in (a, b, c):
        await node.catch_up(label)
        assert isinstance(node.replica.value, Ratings)
        assert node.replica.value.get("u", "m") == 8
    rows = [["u", "m", 8, 2, "b", 2], ["u", "other", 4, 5, "a", 5]]
    await world.until(lambda: all(node.replica.value.dump() == rows for node in (a, b, c)))
