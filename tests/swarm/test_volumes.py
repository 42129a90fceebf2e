"""All users of a local volume run on its node, also after an upgrade, and a backup reads it there."""

from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import url_of
from tests.support.error_assertions import assert_mentions
from tests.support.harness import CommandResult, loadbalancer
from tests.support.releases import WITH_DATA_BACKUPS, Installation
from tests.support.swarm.engines import OverlayNetwork, SwarmLoadBalancer


def run(lb: SwarmLoadBalancer, *arguments: str) -> CommandResult:
    return lb.run_in_network(lambda: loadbalancer(*arguments, "--url", url_of(lb)))


def run_in_replica(lb: SwarmLoadBalancer, hostname: str, script: str) -> str:
    replica = lb.state()[hostname]
    return lb.anchor.engines.docker("exec", replica["id"], "sh", "-c", script, node=replica["node"])


def read_rows(lb: SwarmLoadBalancer) -> list[str]:
    return [run_in_replica(lb, hostname, "cat /data/rows") for hostname in sorted(lb.members())]


def test_upgrade_keeps_separate_copies_until_one_is_given_up(anchor: OverlayNetwork, tmp_path: Path) -> None:
    engines = anchor.engines
    installation = Installation(WITH_DATA_BACKUPS, tmp_path)
    lb = SwarmLoadBalancer(anchor, "--volume", f"{anchor.name}:/data", "--stop-timeout", "1", replicas=2)
    lb.wrap("env", *(f"{name}={value}" for name, value in installation.env.items()))

    with lb:
        run_in_replica(lb, "Server-1", "echo one >/data/rows")
        run_in_replica(lb, "Server-2", "echo two >/data/rows")
        second_node = lb.state()["Server-2"]["node"]

        # The replicas stop with the load balancer, so only the labels can lead them back.
        assert lb.stop() == 0
        installation.upgrade()
        lb.start()

        assert read_rows(lb) == ["one", "two"]
        assert not any(anchor.name in label for node in engines.nodes for label in engines.node_labels(node))

        [problem] = lb.call("GET", "/lb/status").json["message"]["problems"]
        assert_mentions(problem["trouble"], anchor.name, "separate copies")
        record = problem["remedy"].partition(f"` for {second_node}")[0].split()[-1]

        engines.docker("config", "rm", record)
        lb.wait_for(LogCode.REPLICA_MOVED, replica="Server-2")
        assert lb.call("POST", "/add", {"n": 1, "hostnames": ["Server-3"]}).status == 200

        assert read_rows(lb) == ["one"] * 3
        assert lb.call("GET", "/lb/status").json["message"]["problems"] == []
