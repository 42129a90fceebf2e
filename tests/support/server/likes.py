"""A cluster of `likes` nodes in virtual time."""

import asyncio
from typing import Any

from server.likes.value import Likes
from server.replicated.gossip import MembershipView, ReplicaStage
from server.replicated.node import ReplicatedNode
from tests.support.server.world import FakeEnvironment, FakeNetwork

LIKE = ["like", "x"]


class LikesCluster(FakeNetwork):
    """Nodes of `likes`, which know the version of their members."""

    version = 1

    def make(self, environment: FakeEnvironment) -> ReplicatedNode:
        return ReplicatedNode(environment, Likes(), membership=self.membership)

    def membership(self) -> MembershipView:
        up = frozenset(id for id, node in self.nodes.items() if node_of(node).stage is ReplicaStage.READY)
        return MembershipView(self.version, up=up)

    async def start(self, *ids: str) -> list[ReplicatedNode]:
        self.version += 1
        nodes = self.add(self.make, *ids)
        await self.until(lambda: all(node.stage is ReplicaStage.READY for node in nodes))
        return nodes

    def lose(self, id: str) -> None:
        """Kill a node, and remove it from the members."""
        self.kill(id)
        self.members.discard(id)
        self.version += 1
        self.notify_members()

    async def until(self, condition: Any, seconds: float = 20.0) -> None:
        async with asyncio.timeout(seconds):
            while not condition():  # noqa: ASYNC110 - the time is virtual
                await asyncio.sleep(0.01)

    def counts(self) -> list[dict[str, int]]:
        return [node_of(node).replica.value.dump() for node in self.nodes.values()]


def node_of(node: Any) -> ReplicatedNode:
    assert isinstance(node, ReplicatedNode)
    return node


async def like(node: ReplicatedNode, id: str = "", label: dict[str, int] | None = None) -> dict[str, int]:
    """Add a like, and return the new label of its client."""
    await node.update(id, label or {}, lambda: list(LIKE))
    return node.replica.label(label or {})
