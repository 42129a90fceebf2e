"""Finds the tasks that must have ended before an instance starts. No I/O.

Swarm removes a service at once, but lists its task until the node reports the exit. That takes several
seconds, or as long as the node is cut off. The list is the same for every load balancer, so these rules hold
across a failover.
"""

from collections.abc import Iterator
from typing import Any

from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.backends.swarm.task_watcher import TERMINAL_STATES
from loadbalancer.fleet.model.identity import ReplicaIdentity

LABEL_OWNER = "loadbalancer.owner"
"""The container label with the result of `format_owner`. A task does not show its service's labels."""

DEPLOYMENT_JOBS = ("before", "release")
"""The hostnames of the jobs that may migrate a database."""


def is_deployment_job(replica: ReplicaIdentity) -> bool:
    return replica.is_job and replica.hostname in DEPLOYMENT_JOBS


def format_owner(fleet: str, replica: ReplicaIdentity) -> str:
    """Return a name that all instances of a replica share, as do all deployment jobs of a fleet."""
    return f"{fleet}/{'deployment' if is_deployment_job(replica) else replica.hostname}"


def _list_stopping(snapshot: ClusterSnapshot, owner: str) -> Iterator[SwarmNode]:
    """Yield the node of each task of `owner` that Swarm has given up, but that may still be running."""
    for task in snapshot.tasks.values():
        labels: dict[str, Any] = task["Spec"]["ContainerSpec"].get("Labels") or {}
        node = snapshot.nodes.get(task.get("NodeID", ""))
        is_stopping = (
            task["DesiredState"] in TERMINAL_STATES and task["Status"]["State"] not in TERMINAL_STATES
        )
        if is_stopping and node is not None and labels.get(LABEL_OWNER) == owner:
            yield node


def find_stopping_node(snapshot: ClusterSnapshot, owner: str) -> SwarmNode | None:
    """Return a node that is still stopping a task of `owner`, and is not known to be down."""
    return next((node for node in _list_stopping(snapshot, owner) if node.state != "down"), None)


def find_lost_node(snapshot: ClusterSnapshot, owner: str) -> SwarmNode | None:
    """Return a node that went down with a task of `owner`. By draining the node, the operator confirms that
    the task is no longer running.
    """
    nodes = _list_stopping(snapshot, owner)
    return next((node for node in nodes if node.state == "down" and node.availability != "drain"), None)
