"""Records which node has a replica's data, in a label of that node. No I/O.

A volume or a bind mount is local to its node, and Swarm creates an empty volume wherever one is missing. A
node label lasts as long as the data: it survives a failover, `scale 0` and `docker stack rm`. The operator
can also remove it, or set it on another node after copying the data.

If the node is down, the replica waits for it. An outage gets noticed, whereas an empty database on another
node would look healthy.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.config.service_spec import WEB
from loadbalancer.fleet.model.instance import ReplicaIdentity

LABEL_PREFIX = "loadbalancer.volumes."

NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs"})

LocalMounts = Mapping[str, str]
"""The mount points of writable mounts whose data is on one node, by volume name or host path."""

_ATTRIBUTE_PREFIX = f"node.labels.{LABEL_PREFIX}"


@dataclass(frozen=True, slots=True)
class VolumeClaim:
    """The fact that a node has the data of one replica, or that of a fleet's jobs."""

    label: str
    node_id: str
    mounts: LocalMounts


def format_label(fleet: str, replica: ReplicaIdentity) -> str:
    """Return the name of a replica's node label. It omits the hostname, which scaling to zero may change."""
    return f"{LABEL_PREFIX}{fleet}.{'jobs' if replica.is_job else f'{replica.process}-{replica.number}'}"


def list_claims(nodes: Iterable[SwarmNode]) -> list[VolumeClaim]:
    return [
        VolumeClaim(name.removeprefix("node.labels."), node.id, _parse_mounts(value))
        for node in nodes
        for name, value in node.attributes.items()
        if name.startswith(_ATTRIBUTE_PREFIX)
    ]


def _parse_mounts(value: str) -> LocalMounts:
    try:
        mounts = json.loads(value)
    except ValueError:  # The operator has set the label without a value.
        return {}
    return mounts if isinstance(mounts, dict) else {}


def select_writable(mounts: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the mounts that keep what a container writes, given in the Engine API's format."""
    return {
        mount["Source"]: mount["Target"]
        for mount in mounts
        if mount.get("Source") and not mount.get("ReadOnly") and not mount["Source"].endswith(".sock")
    }


def is_shared_volume(details: Mapping[str, Any]) -> bool:
    """Return whether a volume has the same contents on every node, given its inspect data."""
    return details["Driver"] != "local" or (details.get("Options") or {}).get("type") in NETWORK_FILE_SYSTEMS


def select_related(claims: Sequence[VolumeClaim], fleet: str, mounts: LocalMounts) -> list[VolumeClaim]:
    """Return the claims on any of `mounts`. Where nodes have separate copies of a volume, those of the
    fleet's web replicas count.
    """
    related = [claim for claim in claims if claim.mounts.keys() & mounts.keys()]
    return [claim for claim in related if claim.label.startswith(f"{LABEL_PREFIX}{fleet}.{WEB}-")] or related


def describe_unavailable(
    node: SwarmNode, claims: Iterable[VolumeClaim], label: str, mounts: LocalMounts
) -> str:
    """Explain that a replica cannot run on the node that has its data, and how to give that data up."""
    if node.state != "ready":
        problem = f"is {node.state}"
    elif node.availability != "active":
        problem = f"has the availability {node.availability}"
    else:
        problem = "does not satisfy --placement"
    labels = {
        claim.label
        for claim in claims
        if claim.node_id == node.id and (claim.label == label or claim.mounts.keys() & mounts.keys())
    }
    options = " ".join(f"--label-rm {name}" for name in sorted(labels))
    return (
        f"its data ({', '.join(mounts.values())}) is on the node {node.name}, which {problem}; to start on "
        f"another node without that data, run: docker node update {options} {node.name}"
    )
