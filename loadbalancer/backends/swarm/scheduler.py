"""Assigns instances to nodes, taking all services of a load balancer into account. No I/O."""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from loadbalancer.backends.swarm import volume_records
from loadbalancer.backends.swarm.placement import (
    Platform,
    SwarmNode,
    choose_node,
    exclude_nodes,
    list_all_placements,
    supports_any,
)
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.backends.swarm.services import SwarmServiceManager
from loadbalancer.backends.swarm.task_watcher import NoEligibleNodeError
from loadbalancer.backends.swarm.volume_records import LocalMounts, VolumeRecord
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode

SUSPECT_NODE_SECONDS = 30.0
"""How long a node is avoided after it rejects a task, or after a replica on it stops responding. The managers
take up to 15 seconds to notice that a node is down.
"""


@dataclass(frozen=True, slots=True)
class Reservation:
    """The node on which an instance is being started.

    Args:
        node_id: An empty string lets Swarm choose, because no known node is eligible.
    """

    fleet: str
    replica: ReplicaIdentity
    node_id: str
    mounts: LocalMounts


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
        self.records_lock = asyncio.Lock()
        """Orders the services' changes to the records of volumes."""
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
        snapshot: ClusterSnapshot,
        mounts: LocalMounts,
        suspect: Collection[str],
        platforms: Sequence[Platform] = (),
        obstacles: Mapping[str, str] | None = None,
        unreachable: Mapping[str, str] | None = None,
    ) -> Iterator[Reservation]:
        """Choose an instance's node. Until the block ends, other choices count the instance as being there.

        Args:
            platforms: The platforms of the image, or none if they are unknown.
            obstacles: Why a node cannot run the instance, by node ID, such as an image that it cannot get.
            unreachable: Further obstacles, which do not apply to the node that has the instance's data.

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

        nodes = snapshot.nodes
        user = volume_records.format_user(fleet, replica)
        needed = volume_records.select_needed(self._list_records(snapshot), mounts, user)
        if len({record.node_id for record in needed}) > 1:
            raise _make_volume_error(replica, volume_records.describe_scattered(needed, nodes))

        if needed:
            candidates = [node for node in nodes.values() if node.id == needed[0].node_id]
        else:
            obstacles = {**(obstacles or {}), **(unreachable or {})}
            candidates = [node for node in nodes.values() if supports_any(node, platforms)]
            if mounts:
                candidates = _select_for_all_processes(candidates, instance.version.spec) or candidates

        node_id = choose_node(candidates, placement, siblings, suspect, list(others.values()))
        if obstacles and node_id is not None and node_id in obstacles:
            obstacle = obstacles[node_id]
            narrowed = [*placement, *exclude_nodes(obstacles)]
            node_id = choose_node(candidates, narrowed, siblings, suspect, list(others.values()))
            if node_id is None:
                raise NoEligibleNodeError(
                    Reason.from_source(obstacle).wrap(f"cannot start {replica.hostname}: ")
                )

        if needed and node_id is None:
            raise _make_volume_error(replica, volume_records.describe_unavailable(needed, nodes))

        self._reservations[instance] = Reservation(fleet, replica, node_id or "", mounts)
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

    def _list_records(self, snapshot: ClusterSnapshot) -> list[VolumeRecord]:
        """Return the stored records, followed by those that the starts in progress are about to write."""
        records = list(snapshot.volumes)
        for reservation in self._reservations.values():
            if (node := snapshot.nodes.get(reservation.node_id)) is not None:
                records += (VolumeRecord.create(source, node.id, node.name) for source in reservation.mounts)
        return records


def _select_for_all_processes(nodes: Sequence[SwarmNode], spec: ServiceSpec) -> list[SwarmNode]:
    """Return the available nodes that suit all process types, which must follow the service's volumes."""
    placement = list_all_placements(spec)
    return [node for node in nodes if choose_node([node], placement, ()) is not None]


def _make_volume_error(replica: ReplicaIdentity, problem: str) -> NoEligibleNodeError:
    reason = Reason(f"cannot start {replica.hostname}: {problem}", ReasonCode.VOLUME_UNAVAILABLE)
    return NoEligibleNodeError(reason)
