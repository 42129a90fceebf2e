"""Chooses the nodes on which a restore creates volumes. No I/O."""

from collections.abc import Collection, Mapping, Sequence

from loadbalancer.backends.swarm.placement import SwarmNode, choose_node, list_all_placements
from loadbalancer.fleet.model.backup_driver import VolumeUser


def choose_volume_node(
    volume: str, users: Sequence[VolumeUser], placed: Mapping[str, str], nodes: Collection[SwarmNode]
) -> str | None:
    """Return the ID of a node on which all users of a new volume can run, or None if there is none.

    Args:
        placed: The node ID of each local volume that already has one.
        nodes: The nodes whose engines can be reached.
    """
    # A replica needs all its volumes on one node, so services that share any volume must stay together.
    volumes = {volume}
    group: list[VolumeUser] = []
    while joining := [user for user in users if user not in group and volumes & set(user.volumes)]:
        group += joining
        volumes.update(name for user in joining for name in user.volumes)

    required = {placed[name] for name in volumes if name in placed}
    candidates = [node for node in nodes if not required or node.id in required]
    placement = [rule for user in group for rule in list_all_placements(user.spec)]
    return choose_node(candidates, placement, used=list(placed.values()))
