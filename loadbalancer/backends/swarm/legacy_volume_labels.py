"""Reads the node labels in which releases up to 1.4 recorded the node of each replica's data. No I/O."""

import json
from collections.abc import Iterable
from typing import NamedTuple

from loadbalancer.backends.fleet_parts import belongs_to
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.backends.swarm.volume_records import LocalMounts, normalize_mounts
from loadbalancer.config.service_spec import WEB

LABEL_PREFIX = "loadbalancer.volumes."
"""`FLEET.TYPE-NUMBER` or `FLEET.jobs` follows."""


class LegacyLabel(NamedTuple):
    """A label that says that a node has the data of one replica, or that of a service's jobs.

    Args:
        user: The rest of the label's name, which for a replica is the result of `format_user`.
        mounts: It is empty if the operator has set the label by hand, without a value.
    """

    node_id: str
    user: str
    mounts: LocalMounts


def list_legacy_labels(nodes: Iterable[SwarmNode], fleet: str) -> list[LegacyLabel]:
    """Return the labels of a load balancer's services. Another one may still need its own.

    Those of the first web replicas come first, because their copy is the one that jobs have used.
    """
    labels = []
    for node in nodes:
        for attribute, value in node.attributes.items():
            user = attribute.removeprefix(f"node.labels.{LABEL_PREFIX}")
            if user != attribute and belongs_to(user.rpartition(".")[0], fleet):
                labels.append(LegacyLabel(node.id, user, _parse_mounts(value)))
    return sorted(labels, key=_rank)


def _rank(label: LegacyLabel) -> tuple[bool, int]:
    process, _, number = label.user.rpartition(".")[2].rpartition("-")
    return process != WEB, int(number) if number.isdecimal() else 0


def _parse_mounts(value: str) -> LocalMounts:
    try:
        mounts = json.loads(value)
    except ValueError:
        return {}
    return normalize_mounts(mounts) if isinstance(mounts, dict) else {}
