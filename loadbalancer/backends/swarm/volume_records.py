"""Says which node has the data of a volume, and what to do if that node cannot run its users. No I/O.

A volume or a bind mount is local to its node, and Swarm creates an empty volume wherever one is missing. All
users of a volume therefore run on one node, and wait while that node is unavailable. An outage gets noticed,
whereas an empty database on another node would look healthy.

Each record is a Swarm config of its own. It must last as long as the data, so it belongs to no node, service
or stack: it survives `docker node rm`, `forget` and `docker stack rm`, and the services that share a volume
read the same record. The operator gives the data up by removing the config.

A volume that has separate copies on several nodes, as `migrations.node_labels` can show, has one record for
each copy, until the operator has removed all but one.
"""

import hashlib
import re
import shlex
from base64 import b64decode
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from loadbalancer.api.advice import cite_page
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.config.values.mounts import list_data_mounts
from loadbalancer.fleet.model.identity import ReplicaIdentity

LABEL_SOURCE = "loadbalancer.volume"
"""The label of a record with the volume's name or the host path. The config's content is the ID of the node,
which its name may follow. The manual tells operators to create records in this format.
"""
LABEL_TARGET = "loadbalancer.volume.target"
USER_LABEL_PREFIX = "loadbalancer.volume.user."

MAX_SLUG_LENGTH = 35
"""A config's name has at most 64 characters."""

MANUAL_SECTION = cite_page("docs/reference/swarm.md#volumes")

NETWORK_FILE_SYSTEMS = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs"})

LocalMounts = Mapping[str, str]
"""The mount points of the mounts whose data is on one node, by volume name or host path."""


@dataclass(frozen=True, slots=True)
class VolumeRecord:
    """The fact that a node has the data of a volume or a bind mount.

    Args:
        config_name: The name of the Swarm config that holds the record.
        source: The volume's name, or the host path.
        node_name: The node's hostname, which the Swarm forgets when the node is removed.
        target: Where a user has mounted the volume.
        users: The replicas that have used this copy, as `format_user` names them.
    """

    config_name: str
    source: str
    node_id: str
    node_name: str
    target: str = ""
    users: frozenset[str] = frozenset()

    @classmethod
    def create(cls, source: str, node_id: str, node_name: str) -> Self:
        """Return a new record. Its name is the same whichever load balancer creates it."""
        slug = re.sub(r"[^a-zA-Z0-9]+", "-", source).strip("-")[:MAX_SLUG_LENGTH]
        digest = hashlib.sha256(f"{node_id} {source}".encode()).hexdigest()[:8]
        return cls(f"loadbalancer.volume.{slug}.{digest}", source, node_id, node_name)

    @classmethod
    def from_inspection(cls, details: Mapping[str, Any]) -> Self:
        spec = details["Spec"]
        labels: dict[str, str] = spec["Labels"]
        node_id, _, node_name = b64decode(spec["Data"]).decode(errors="replace").strip().partition(" ")
        users = frozenset(
            label.removeprefix(USER_LABEL_PREFIX) for label in labels if label.startswith(USER_LABEL_PREFIX)
        )
        target = labels.get(LABEL_TARGET, "")
        return cls(spec["Name"], labels[LABEL_SOURCE], node_id, node_name or node_id, target, users)

    def describe(self) -> str:
        return f"the path {self.source}" if self.source.startswith("/") else f"the volume '{self.source}'"

    def get_node_name(self, nodes: Mapping[str, SwarmNode]) -> str:
        return nodes[self.node_id].name if self.node_id in nodes else self.node_name


def format_user(fleet: str, replica: ReplicaIdentity) -> str:
    """Return the name of a replica in a record. It omits the hostname, which scaling to zero may change. A
    job has no copy of its own, and gets an empty string.
    """
    return "" if replica.is_job else f"{fleet}.{replica.process}-{replica.number}"


def select_data_mounts(mounts: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the named volumes and the writable bind mounts among mounts in the Engine API's format.

    A read-only volume counts, because its reader would find it empty on another node. A read-only bind mount
    does not: Swarm never creates a missing path, and most such mounts are files that every node has.
    """
    selected = {}
    for mount in mounts:
        source = mount.get("Source", "")
        is_host_file = mount["Type"] == "bind" and (mount.get("ReadOnly") or source.endswith(".sock"))
        if source and not is_host_file:
            selected[source] = mount["Target"]
    return normalize_mounts(selected)


def normalize_mounts(mounts: LocalMounts) -> dict[str, str]:
    """Spell each path in one way, and leave out the directories of devices and sockets."""
    parsed = list_data_mounts(f"{source}:{target}" for source, target in mounts.items())
    return {mount.source: mount.target for mount in parsed}


def is_shared_volume(details: Mapping[str, Any]) -> bool:
    """Return whether a volume has the same contents on every node, given its inspect data."""
    return details["Driver"] != "local" or (details.get("Options") or {}).get("type") in NETWORK_FILE_SYSTEMS


def select_copies(records: Iterable[VolumeRecord], source: str) -> list[VolumeRecord]:
    """Return the records of one volume, with only the first for each node."""
    by_node: dict[str, VolumeRecord] = {}
    for record in records:
        if record.source == source:
            by_node.setdefault(record.node_id, record)
    return list(by_node.values())


def select_needed(records: Sequence[VolumeRecord], sources: Iterable[str], user: str) -> list[VolumeRecord]:
    """Return the record that a replica or a job must follow for each of its volumes that has one.

    Where a volume has several copies, a replica keeps the one that it has used. Any other user gets the copy
    that was recorded first, so that no further copy arises.
    """
    needed = []
    for source in sources:
        copies = select_copies(records, source)
        own = [copy for copy in copies if user in copy.users]
        needed += (own or copies)[:1]
    return needed


def format_removal(records: Iterable[VolumeRecord]) -> str:
    return f"`docker config rm {' '.join(record.config_name for record in records)}`"


def describe_unavailable(records: Sequence[VolumeRecord], nodes: Mapping[str, SwarmNode]) -> str:
    """Explain why the node of `records` cannot run their user, how to fix that, and how to give up."""
    node = nodes.get(records[0].node_id)
    name = records[0].get_node_name(nodes)

    if node is None:
        problem, remedy = "has left the Swarm", "let it join again"
    elif node.state != "ready":
        problem, remedy = f"is {node.state}", "bring it back"
    elif node.availability != "active":
        problem = f"has the availability {node.availability}"
        remedy = f"run `docker node update --availability active {name}`"
    else:
        problem = "does not satisfy --placement"
        remedy = f"change --placement, or move the data ({MANUAL_SECTION})"

    # A node that joins again gets a new ID. Its name does not prove that it still has its disk, so only the
    # operator can say that the data is there.
    if node is None or node.state != "ready":
        for other in nodes.values():
            if other.name == name and other.state == "ready":
                remedy = f"if the new node {name} has the data, run `{_format_move(records, other)}`"

    subject = " and ".join(record.describe() for record in records)
    return (
        f"{subject} {'is' if len(records) == 1 else 'are'} on the node {name}, which {problem}; {remedy}, or "
        f"give the data up and start without it: {format_removal(records)}"
    )


def _format_move(records: Sequence[VolumeRecord], node: SwarmNode) -> str:
    """Return the shell command that records `node` as the new node of some volumes."""
    commands = []
    for record in records:
        name = VolumeRecord.create(record.source, node.id, node.name).config_name
        label = shlex.quote(f"{LABEL_SOURCE}={record.source}")
        commands.append(f"echo {node.id} {shlex.quote(node.name)} | docker config create -l {label} {name} -")

    commands.append(format_removal(records).strip("`"))
    return " && ".join(commands)


def describe_places(records: Iterable[VolumeRecord], nodes: Mapping[str, SwarmNode]) -> str:
    return " and ".join(
        f"{record.describe()} is on the node {record.get_node_name(nodes)}" for record in records
    )


def describe_scattered(records: Sequence[VolumeRecord], nodes: Mapping[str, SwarmNode]) -> str:
    """Explain that no node has all the volumes of one replica."""
    places = describe_places(records, nodes)
    removals = " or ".join(format_removal([record]) for record in records)
    return (
        f"it needs its data on one node, but {places}; move one of them ({MANUAL_SECTION}), "
        f"or give its data up: {removals}"
    )


def describe_copies(copies: Sequence[VolumeRecord], nodes: Mapping[str, SwarmNode]) -> tuple[str, str]:
    """Return the problem of a volume that has several copies, and its remedy."""
    names = [copy.get_node_name(nodes) for copy in copies]
    removals = ", ".join(
        f"{format_removal([copy])} for {name}" for copy, name in zip(copies, names, strict=True)
    )
    return (
        f"{copies[0].describe()} has separate copies on the nodes {' and '.join(names)}",
        f"merge what you need into one copy, and give up each of the others: {removals}",
    )
