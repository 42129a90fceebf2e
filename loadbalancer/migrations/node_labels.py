"""Reads the node labels in which releases up to 1.4 recorded where a Swarm has each replica's data. No I/O.

Those releases gave each replica a separate volume on its own node, so one name can have several copies.
"""

import json
from collections.abc import Mapping
from typing import NamedTuple

_PREFIX = "loadbalancer.volumes."
"""`FLEET.TYPE-NUMBER` or `FLEET.jobs` follows."""


class VolumeLabel(NamedTuple):
    """A label that says that a node has the data of one replica, or that of a service's jobs.

    Args:
        user: The rest of the label's name, by which a volume's record names the replica too.
        mounts: The mount points by volume or host path. A label that the operator has set by hand has none.
    """

    node_id: str
    user: str
    mounts: Mapping[str, str]

    @property
    def name(self) -> str:
        return _PREFIX + self.user

    @property
    def fleet(self) -> str:
        return self.user.rpartition(".")[0]


def list_volume_labels(nodes: Mapping[str, Mapping[str, str]]) -> list[VolumeLabel]:
    """Return the labels of all fleets, given each node's attributes, such as `node.labels.NAME`, by its ID.

    Those of the first web replicas come first, because their copy is the one that jobs have used.
    """
    labels = []
    for node_id, attributes in nodes.items():
        for attribute, value in attributes.items():
            user = attribute.removeprefix(f"node.labels.{_PREFIX}")
            if user != attribute:
                labels.append(VolumeLabel(node_id, user, _parse_mounts(value)))
    return sorted(labels, key=_rank)


def _rank(label: VolumeLabel) -> tuple[bool, int]:
    process, _, number = label.user.rpartition(".")[2].rpartition("-")
    return process != "web", int(number) if number.isdecimal() else 0


def _parse_mounts(value: str) -> Mapping[str, str]:
    try:
        mounts = json.loads(value)
    except ValueError:
        return {}
    return mounts if isinstance(mounts, dict) else {}
