"""Assigns instances to nodes, taking all services of a load balancer into account. No I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from loadbalancer.backends.swarm import volume_claims
from loadbalancer.backends.swarm.placement import (
    Platform,
    SwarmNode,
    choose_node,
    exclude_nodes,
    satisfies_placement,
    supports_any,
)
from loadbalancer.backends.swarm.services import SwarmServiceManager
from loadbalancer.backends.swarm.task_watcher import NoEligibleNodeError
from loadbalancer.backends.swarm.volume_claims import LocalMounts, VolumeClaim
from loadbalancer.fleet.model.instance import Instance, ReplicaIdentity

SUSPECT_NODE_SECONDS = 30.0
"""How long a node is avoided after it rejects a task, or after a replica on it stops responding. The managers
take up to 15 seconds to notice that a node is down.
"""


@dataclass(frozen=True, slots=True)
class Reservation:
    """The node on which an instance is being started.

    Args:
        node_id: An empty string lets Swarm choose, because no known node is eligible.
        is_required: Whether the node has data that the instance needs.
    """

    fleet: str
    replica: ReplicaIdentity
    node_id: str
    mounts: LocalMounts
    is_required: bool


class SuspectNodes:
    """The nodes that one service avoids for a while. See `SUSPECT_NODE_SECONDS`."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def add(self, node_id: str, now: float) -> None:
        self._since[node_id] = now

    def select(self, now: float) -> set[str]:
        return {node for node, since in self._since.items() if now - since < SUSPECT_NODE_SECONDS}


class SwarmScheduler:
    """Knows the node of every replica of a load balancer, including those that are still being started."""

    def __init__(self) -> None:
        self.fleets: dict[str, SwarmServiceManager] = {}
        """The Swarm services of each open backend, by fleet name."""
        self._reservations: dict[Instance, Reservation] = {}

    def is_starting(self, fleet: str) -> bool:
        """Return whether a replica of the fleet is being started, which includes the pull of its image."""
        return any(
            reservation.fleet == fleet and not reservation.replica.is_job
            for reservation in self._reservations.values()
        )

    @contextmanager
    def reserve(
        self,
        fleet: str,
        instance: Instance,
        nodes: Mapping[str, SwarmNode],
        mounts: LocalMounts,
        suspect: Collection[str],
        platforms: Sequence[Platform] = (),
        obstacles: Mapping[str, str] | None = None,
    ) -> Iterator[Reservation]:
        """Choose an instance's node. Until the block ends, other choices count the instance as being there.

        Args:
            platforms: The platforms of the image, or none if they are unknown.
            obstacles: Why a node cannot run the instance, by node ID, such as an image that it cannot get.

        Raises:
            NoEligibleNodeError: The node that has the instance's data cannot run it, or every eligible node
                has an obstacle.
        """
        replica = instance.identity
        placement = instance.version.spec.placement
        others = self._locate_replicas()
        others.pop((fleet, replica), None)
        siblings = [
            node
            for (other_fleet, other), node in others.items()
            if (other_fleet, other.process) == (fleet, replica.process) and not replica.is_job
        ]

        # A replica must return to the node that has its local volumes.
        claims = self._list_claims(nodes) if mounts else []
        label = volume_claims.format_label(fleet, replica)
        required = [claim for claim in claims if claim.label == label and not replica.is_job]

        # Further replicas of a process type are spread, and each node then has its own copy of the volume.
        if not required and not siblings:
            related = volume_claims.select_related(claims, fleet, mounts)
            required = [claim for claim in related if satisfies_placement(nodes[claim.node_id], placement)]

        candidates = [nodes[claim.node_id] for claim in required] or [
            node for node in nodes.values() if supports_any(node, platforms)
        ]
        node_id = choose_node(candidates, placement, siblings, suspect, list(others.values()))
        if obstacles and node_id is not None and node_id in obstacles:
            obstacle = obstacles[node_id]
            narrowed = [*placement, *exclude_nodes(obstacles)]
            node_id = choose_node(candidates, narrowed, siblings, suspect, list(others.values()))
            if node_id is None:
                raise NoEligibleNodeError(f"cannot start {replica.hostname}: {obstacle}")

        if required and node_id is None:
            problem = volume_claims.describe_unavailable(candidates[0], claims, label, mounts)
            raise NoEligibleNodeError(f"cannot start {replica.hostname}: {problem}")

        self._reservations[instance] = Reservation(fleet, replica, node_id or "", mounts, bool(required))
        try:
            yield self._reservations[instance]
        finally:
            del self._reservations[instance]

    def _locate_replicas(self) -> dict[tuple[str, ReplicaIdentity], str]:
        """Return the node ID of each replica's newest instance, by fleet and replica."""
        places = {
            (fleet, replica): node
            for fleet, services in self.fleets.items()
            for replica, node in services.locate_replicas().items()
        }
        places |= {
            (reservation.fleet, reservation.replica): reservation.node_id
            for reservation in self._reservations.values()
        }
        return {key: node for key, node in places.items() if node and not key[1].is_job}

    def _list_claims(self, nodes: Mapping[str, SwarmNode]) -> list[VolumeClaim]:
        """Return the recorded claims, and those that the starts in progress are about to record."""
        pending = [
            VolumeClaim(
                volume_claims.format_label(reservation.fleet, reservation.replica),
                reservation.node_id,
                reservation.mounts,
            )
            for reservation in self._reservations.values()
            if reservation.mounts and reservation.node_id in nodes
        ]
        return volume_claims.list_claims(nodes.values()) + pending
