"""A node with a volume and a running release command is cut off, and comes back."""

from typing import Any

from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.harness import eventually
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer


def wait_for_deployment(lb: SwarmLoadBalancer) -> dict[str, Any]:
    def get_state() -> dict[str, Any]:
        message: dict[str, Any] = lb.call("GET", "/lb/deploy").json["message"]
        return message

    ends = ("done", "rolled-back", "failed")
    eventually(lambda: get_state()["state"] in ends, "the deployment has ended", WAIT_TIMEOUT_SECONDS)
    return get_state()


def test_data_and_migration_stay_on_their_node(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    *_, node = engines.nodes
    record = f"{anchor.name}-node"
    node_id = engines.docker("node", "inspect", "--format={{.ID}}", node)
    engines.docker(
        "config", "create", f"--label=loadbalancer.volume={anchor.name}", record, "-", stdin=node_id
    )
    options = ("--volume", f"{anchor.name}:/data", "--update-order", "stop-first", "--stop-timeout", "1")
    with SwarmLoadBalancer(anchor, *options, replicas=1) as lb:
        replica = lb.state()["Server-1"]
        assert replica["node"] == node
        migration = "sh -c 'echo row >/data/rows; echo written; exec sleep 600'"
        assert lb.call("POST", "/lb/deploy", {"before": migration}).status == 202
        lb.wait_for(LogCode.REPLICA_OUTPUT, replica="before", line="written")
        try:
            engines.run("cut", node)
            assert lb.wait_for(LogCode.JOB_FINISHED, kind="before")["status"] == "unknown"
            assert_mentions(wait_for_deployment(lb)["reason"], "unknown outcome", node)
            assert lb.call("POST", "/lb/deploy", {"before": "true"}).status == 202
            assert_mentions(wait_for_deployment(lb)["reason"], f"--availability drain {node}")
            eventually(
                lambda: f"docker config rm {record}" in (lb.state()["Server-1"]["reason"] or ""),
                "the replica waits for its node",
                WAIT_TIMEOUT_SECONDS,
            )
            mark = lb.mark()
        finally:
            engines.run("plug", node)
            engines.wait_until(node, "ready")
        lb.wait_for(LogCode.REPLICA_UP, after=mark, replica="Server-1")
        successor = lb.state()["Server-1"]
        assert replica["id"] not in engines.docker("ps", "--quiet", "--no-trunc", node=node)
        assert engines.docker("exec", successor["id"], "cat", "/data/rows", node=node) == "row"
