"""Finds the nodes that Swarm calls ready, but that the overlay network does not reach.

Swarm's own heartbeats do not use the overlay, so it never notices a blocked one. A node has no address there
either. The load balancer therefore probes the tasks on it, which may be those of any service. About a node
without tasks, it knows nothing.

A replica that misses its heartbeats counts as unreachable, and not as dead, while the Swarm's managers cannot
list the tasks on its node. An unreachable replica keeps running, and a temporary replacement serves in its
place. A load balancer that takes over keeps both. If the replica holds replicated state (`members-path`), it
is instead replaced for good, but only if all other replicas pass their heartbeats. While a service has a
temporary replacement, neither rebalancing nor the label `loadbalancer.drain` moves its replicas.

If only the link between two nodes is broken, each standby takes over at most once. It may do so again after
it has heard a leader for 30 s.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from ipaddress import ip_interface
from typing import Any, NoReturn

import structlog
from aiodocker import Docker

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.swarm.client import swarm_call
from loadbalancer.backends.swarm.placement import SwarmNode
from loadbalancer.errors import BackendError
from loadbalancer.fleet.model.backend import BackendWarning
from loadbalancer.fleet.rules.exit_reasons import OVERLAY_REMEDY
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.net.reachability import is_unreachable, shares_network_with
from loadbalancer.util.clock_and_random import wall_time

TASKS_PER_NODE = 3
"""How many tasks of a node are probed. A single one may just have exited."""

MIN_TASK_AGE_SECONDS = 5.0
"""A younger task is not probed, because the other nodes may not have learned its address yet."""

CHECK_INTERVAL_SECONDS = 5.0

HEARTBEAT_CALL_TIMEOUT_SECONDS = 2.0
"""The timeout for listing a node's tasks while a missed heartbeat waits for the result."""

MAX_RESULT_AGE_SECONDS = 1.0
"""How long the result of a check is reused, so that the starts of one `/add` share it."""

AVOID_EMPTY_NODE_SECONDS = 300.0
"""How long an unreachable node is avoided after its last task has gone, when nothing can show its return."""

log = structlog.get_logger(__name__)


def describe_unreachable(node: SwarmNode) -> Reason:
    return Reason(
        f"the node {node.name} cannot be reached over the overlay network, although Swarm calls it ready",
        ReasonCode.NODE_UNREACHABLE,
    )


def build_overlay_warning(node: SwarmNode, web_node_ids: Collection[str]) -> BackendWarning:
    """Return what `status` and a deployment say about an unreachable node.

    Args:
        web_node_ids: The nodes on which the service has web instances.
    """
    problem, remedy = describe_unreachable(node), OVERLAY_REMEDY

    # A load balancer there reaches only the replicas on its own node, and a deployment stops those.
    is_manager = node.attributes.get("node.role") == "manager"
    if is_manager and web_node_ids and node.id not in web_node_ids:
        problem = problem.wrap(suffix="; no replica runs there, so requests to that node can fail")
        remedy += "; until then, send visitors only to the other nodes"
    return BackendWarning("a node is unreachable", problem, remedy)


def select_addresses(tasks: Iterable[Mapping[str, Any]], now: float) -> dict[str, list[str]]:
    """Return the addresses to probe, by node ID. They are on the networks of this load balancer.

    Args:
        now: The Unix time.
    """
    addresses: dict[str, list[str]] = {}
    for task in tasks:
        status = task["Status"]
        if status["State"] != "running":
            continue
        if now - datetime.fromisoformat(status["Timestamp"]).timestamp() < MIN_TASK_AGE_SECONDS:
            continue

        for attachment in task.get("NetworksAttachments") or ():
            # The ingress network drops the packets for all ports that are not published.
            if attachment["Network"]["Spec"].get("Ingress"):
                continue
            for address in map(ip_interface, attachment.get("Addresses") or ()):
                of_node = addresses.setdefault(task["NodeID"], [])
                if len(of_node) < TASKS_PER_NODE and shares_network_with(address):
                    of_node.append(str(address.ip))

    return {node_id: of_node for node_id, of_node in addresses.items() if of_node}


async def probe_nodes(docker: Docker, timeout: float, node_id: str = "") -> dict[str, bool]:
    """Return whether each node responds, by ID. A node without a task to probe is left out.

    Args:
        node_id: The only node to probe, or an empty string for all nodes.

    Raises:
        BackendError: The tasks could not be listed within `timeout` seconds.
    """
    filters = {"desired-state": "running"}
    if node_id:
        filters["node"] = node_id

    async with swarm_call("list the tasks", timeout):
        tasks = await docker.tasks.list(filters=filters)
    addresses = select_addresses(tasks, wall_time())

    async def responds(hosts: list[str]) -> bool:
        return not all(await asyncio.gather(*map(is_unreachable, hosts)))

    return dict(zip(addresses, await asyncio.gather(*map(responds, addresses.values())), strict=True))


async def is_cut_off_with_node(docker: Docker, node_id: str, address: str) -> bool:
    """Return whether a task is silent, and the network of its whole node may be the cause.

    Such a task may be healthy, and must keep running. One that is silent on a node that responds is dead.
    """
    if not await is_unreachable(address):
        return False

    # The monitor's last result may predate the outage, and a Swarm of one node has none.
    try:
        responses = await probe_nodes(docker, HEARTBEAT_CALL_TIMEOUT_SECONDS, node_id)
    except BackendError:
        return True
    if not responses.get(node_id):
        return True

    # If the task responds now too, the network has returned between the probes.
    return not await is_unreachable(address)


class OverlayMonitor:
    """Knows which nodes the leader cannot reach. All services share one.

    Args:
        get_nodes: Returns all nodes by ID.
    """

    def __init__(self, get_nodes: Callable[[], Mapping[str, SwarmNode]]) -> None:
        self._get_nodes = get_nodes
        self._lock = asyncio.Lock()
        self._checked_at = -math.inf

        self._silent: set[str] = set()
        """The nodes that have not responded in the last check."""
        self._confirmed_at: dict[str, float] = {}
        """When each node was last silent for the second time in a row, unless it has responded since."""

    def find_obstacles(self) -> dict[str, str]:
        """Return why a node must get no new task, by node ID. One check without a response is enough."""
        return {node.id: describe_unreachable(node) for node in self._select_ready(self._silent)}

    def list_unreachable(self) -> list[SwarmNode]:
        """Return the nodes to report, which have been silent in the last two checks."""
        return self._select_ready(self._silent.intersection(self._confirmed_at))

    def list_avoided(self) -> set[str]:
        """Return the IDs of the nodes that are silent, or that were when they had their last task."""
        return {node.id for node in self._select_ready(self._silent.union(self._confirmed_at))}

    async def run(self, docker: Docker) -> NoReturn:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            with suppress(BackendError):  # The poller reports an outage.
                await self.check(docker)

    async def check(self, docker: Docker) -> None:
        """Probe the nodes, unless that has just been done. May raise `BackendError`."""
        clock = asyncio.get_running_loop().time
        async with self._lock:
            if len(self._get_nodes()) > 1 and clock() - self._checked_at >= MAX_RESULT_AGE_SECONDS:
                responses = await probe_nodes(docker, CHECK_INTERVAL_SECONDS * 2)
                self._record(responses, clock())

    def _record(self, responses: Mapping[str, bool], now: float) -> None:
        silent = self._select_ready(node_id for node_id in responses if not responses[node_id])
        for node in silent:
            if node.id not in self._silent:
                continue
            if node.id not in self._confirmed_at:
                log.warning(
                    "node unreachable",
                    code=LogCode.NODE_UNREACHABLE,
                    node=node.name,
                    reason=describe_unreachable(node),
                    remedy=OVERLAY_REMEDY,
                )
            self._confirmed_at[node.id] = now

        for node in self._select_ready(filter(responses.get, self._confirmed_at)):
            log.info("node reachable again", code=LogCode.NODE_REACHABLE, node=node.name)

        self._confirmed_at = {
            node_id: confirmed_at
            for node_id, confirmed_at in self._confirmed_at.items()
            if not responses.get(node_id) and now - confirmed_at < AVOID_EMPTY_NODE_SECONDS
        }
        self._silent = {node.id for node in silent}
        self._checked_at = now

    def _select_ready(self, node_ids: Iterable[str]) -> list[SwarmNode]:
        """Return the nodes that are not down. While the managers elect a leader, all are `unknown`."""
        nodes = self._get_nodes()
        return [nodes[id] for id in sorted(node_ids) if id in nodes and nodes[id].state != "down"]
