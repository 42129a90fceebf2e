"""All users of a local volume run on its node, also after an upgrade, and a backup reads it there."""

from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.error_assertions import assert_mentions
from tests.support.harness import CommandResult, eventually, loadbalancer
from tests.support.releases import WITH_DATA_BACKUPS, Installation
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer, promote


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


@pytest.mark.long
def test_backup_freezes_and_reads_a_volume_on_its_node(anchor: OverlayNetwork, tmp_path: Path) -> None:
    engines = anchor.engines
    first, second = [*engines.nodes][:2]
    file = tmp_path / "backup.tar"
    node_id = engines.docker("node", "inspect", "--format={{.ID}}", second)
    label = f"--label=loadbalancer.volume={anchor.name}"
    engines.docker("config", "create", label, f"{anchor.name}-node", "-", stdin=node_id)
    options = ("--standby", "--volume", f"{anchor.name}:/data", "--stop-timeout", "1", "--replicas", "1")

    with SwarmLoadBalancer(anchor, *options, replicas=1) as leader:
        run_in_replica(leader, "Server-1", "echo one >/data/rows")
        run_in_replica(leader, "Server-1", "(while :; do date +%N >/data/clock; done) >/dev/null 2>&1 &")

        # A worker's engine is out of reach.
        refused = run(leader, "backup", str(file))
        assert (refused.returncode, file.exists()) == (1, False)
        assert_mentions(refused.stdout + refused.stderr, anchor.name, f"docker node promote {second}")

        with promote(engines, second), SwarmLoadBalancer(anchor, *options, replicas=0, node=second):
            eventually(
                lambda: "Server-1" in leader.call("GET", "/lb/usage").json["message"]["replicas"],
                "the leader reaches the second node",
                WAIT_TIMEOUT_SECONDS,
            )
            assert_succeeds(run(leader, "backup", str(file)))

            events = (
                "events",
                "--since=10m",
                "--until=0s",
                "--format={{.Action}}",
                "--filter=type=container",
            )
            container = f"--filter=container={leader.state()['Server-1']['id']}"
            actions = engines.docker(*events, container, node=second).split()
            assert [action for action in actions if "pause" in action][-2:] == ["pause", "unpause"]

    # A new Swarm has neither the state nor the record. The replica must start where `restore` puts the data.
    configs = engines.docker("config", "ls", "--format={{.Name}}").split()
    engines.docker("config", "rm", *(name for name in configs if anchor.name in name and name != anchor.name))
    engines.update_node("--label-add", "loadbalancer.drain", first)
    try:
        with SwarmLoadBalancer(anchor, replicas=None) as lb:
            assert_succeeds(run(lb, "restore", str(file)))
            assert (read_rows(lb), lb.state()["Server-1"]["node"]) == (["one"], first)
    finally:
        engines.update_node("--label-rm", "loadbalancer.drain", first)

    built = engines.docker("images", "--format={{.Repository}}:{{.Tag}}", f"*-built:{anchor.name}-*")
    engines.docker("rmi", *built.split())
