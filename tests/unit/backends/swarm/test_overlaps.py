"""Which removed tasks hold up the start of another."""

import pytest

from loadbalancer.backends.swarm.overlaps import LABEL_OWNER, find_lost_node, find_stopping_node, format_owner
from loadbalancer.backends.swarm.poller import ClusterSnapshot
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import PRE_DEPLOY_IDENTITY
from tests.support.swarm.nodes import make_node

RELEASE = ReplicaIdentity("release", 0)


@pytest.mark.parametrize(
    ("fleet", "desired", "state", "node", "expected"),
    [
        ("shop", "remove", "running", {}, "stopping"),
        ("shop", "remove", "running", {"state": "unknown"}, "stopping"),
        ("shop", "shutdown", "running", {"state": "down"}, "lost"),
        ("shop", "remove", "running", {"state": "down", "availability": "drain"}, ""),
        ("shop", "remove", "orphaned", {"state": "down"}, ""),
        ("shop", "running", "running", {}, ""),
        ("blog", "remove", "running", {"state": "down"}, ""),
    ],
)
def test_release_command_waits_for_an_earlier_migration(
    fleet: str, desired: str, state: str, node: dict[str, str], expected: str
) -> None:
    task = {
        "Spec": {"ContainerSpec": {"Labels": {LABEL_OWNER: format_owner(fleet, PRE_DEPLOY_IDENTITY)}}},
        "NodeID": "a",
        "DesiredState": desired,
        "Status": {"State": state},
    }
    snapshot = ClusterSnapshot(0, {"task": task}, {"a": make_node("a", **node)})
    owner = format_owner("shop", RELEASE)
    assert (find_stopping_node(snapshot, owner) is not None) == (expected == "stopping")
    assert (find_lost_node(snapshot, owner) is not None) == (expected == "lost")
