"""Node records for tests that need no Swarm."""

from loadbalancer.backends.swarm.placement import SwarmNode


def make_node(name: str, zone: str = "", **changes: str) -> SwarmNode:
    facts = {"node.id": name, "node.hostname": name, "node.role": changes.pop("role", "worker")}
    if zone:
        facts["node.labels.zone"] = zone
    return SwarmNode(
        name,
        name,
        changes.get("state", "ready"),
        changes.get("availability", "active"),
        facts,
        changes.get("address", "10.0.0.1"),
    )
