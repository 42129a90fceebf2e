"""All users of a local volume run on its node, also after an upgrade, and a backup reads it there."""

import time
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, url_of
from tests.support.frozen.documents import FROZEN, read_document
from tests.support.frozen.swarm import list_values, make_load_balancer, thaw_objects
from tests.support.harness import CommandResult, eventually, loadbalancer
from tests.support.swarm.engines import (
    IMAGE,
    WAIT_TIMEOUT_SECONDS,
    OverlayNetwork,
    SwarmLoadBalancer,
    promote,
)


def run(lb: SwarmLoadBalancer, *arguments: str) -> CommandResult:
    return lb.run_in_network(lambda: loadbalancer(*arguments, "--url", url_of(lb)))


def run_in_replica(lb: SwarmLoadBalancer, hostname: str, script: str) -> str:
    replica = lb.state()[hostname]
    return lb.anchor.engines.docker("exec", replica["id"], "sh", "-c", script, node=replica["node"])


def read_rows(lb: SwarmLoadBalancer) -> list[str]:
    return [run_in_replica(lb, hostname, "cat /data/rows") for hostname in sorted(lb.members())]


def test_upgrade_keeps_separate_copies_until_one_is_given_up(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    objects = read_document(FROZEN / "swarm/1.4.0/state.json", list_values(anchor))
    [second_node] = [node for node, rows in objects["rows"].items() if rows == "Server-2;"]

    # The replicas have stopped with the load balancer, so only the labels can lead them back.
    thaw_objects(anchor, objects | {"services": []})

    with make_load_balancer(anchor, "1.4.0") as lb:
        assert read_rows(lb) == ["Server-1;", "Server-2;"]
        assert not any(anchor.name in label for node in engines.nodes for label in engines.node_labels(node))

        [problem] = lb.call("GET", "/lb/status").json["message"]["problems"]
        assert_mentions(problem["trouble"], anchor.name, "separate copies")
        record = problem["remedy"].partition(f"` for {second_node}")[0].split()[-1]

        engines.docker("config", "rm", record)
        lb.wait_for(LogCode.REPLICA_MOVED, replica="Server-2")
        assert lb.call("POST", "/add", {"n": 1, "hostnames": ["Server-3"]}).status == 200

        assert read_rows(lb) == ["Server-1;"] * 3
        assert lb.call("GET", "/lb/status").json["message"]["problems"] == []


def list_pauses(lb: SwarmLoadBalancer, hostname: str) -> list[str]:
    replica = lb.state()[hostname]
    filters = (f"--filter=container={replica['id']}", "--filter=event=pause", "--filter=event=unpause")
    command = ("events", "--since=10m", f"--until={time.time():.9f}", "--format={{.Action}}", *filters)
    return lb.anchor.engines.docker(*command, node=replica["node"]).split()


@pytest.mark.long
def test_backup_freezes_and_reads_each_volume_on_its_node(anchor: OverlayNetwork, tmp_path: Path) -> None:
    engines = anchor.engines
    second = [*engines.nodes][1]
    file = tmp_path / "backup.tar"

    # Each of the two replicas gets an anonymous volume, on a node of its own.
    options = ["--standby", "--volume=/data", "--update-order=stop-first", "--stop-timeout=1", "--replicas=2"]
    options += [f"--placement=node.hostname!={node}" for node in [*engines.nodes][2:]]
    with SwarmLoadBalancer(anchor, *options, replicas=2) as leader:
        run_in_replica(leader, "Server-1", "echo one >/data/rows")
        run_in_replica(leader, "Server-2", "echo two >/data/rows")

        # A worker's engine is out of reach.
        refused = run(leader, "backup", str(file))
        assert (refused.returncode, file.exists()) == (1, False)
        assert_mentions(refused.stdout + refused.stderr, anchor.name, f"docker node promote {second}")

        with promote(engines, second), SwarmLoadBalancer(anchor, *options, replicas=0, node=second):
            eventually(
                lambda: len(leader.call("GET", "/lb/usage").json["message"]["replicas"]) == 2,
                "the leader reaches both nodes",
                WAIT_TIMEOUT_SECONDS,
            )
            saved = run(leader, "backup", str(file))
            assert_succeeds(saved)
            assert "/replica.py" not in saved.stdout + saved.stderr, "a config is no written file"
            assert list_pauses(leader, "Server-1") == list_pauses(leader, "Server-2") == ["pause", "unpause"]

    # A new Swarm has neither the state nor the records. Both replicas must start where the data is restored.
    state = engines.docker("config", "ls", "--quiet", f"--filter=name=loadbalancer-{anchor.name}").split()
    engines.docker("config", "rm", *state, *engines.list_volume_records(anchor.name))
    eventually(
        lambda: not engines.docker("ps", "--all", "--quiet", "--filter=name=Server-"),
        "the containers are gone",
        WAIT_TIMEOUT_SECONDS,
    )
    engines.docker(
        "volume", "rm", *engines.docker("volume", "ls", "-q", f"--filter=name={anchor.name}").split()
    )

    # The second node still has its volume, as after a rehearsal, so the other volume joins it there.
    with (
        promote(engines, second),
        SwarmLoadBalancer(anchor, "--standby", replicas=None) as lb,
        SwarmLoadBalancer(anchor, "--standby", replicas=None, node=second),
    ):
        lb.wait_for(LogCode.NODE_CONNECTED)
        assert_succeeds(run(lb, "restore", str(file), "--replace-data"))
        assert read_rows(lb) == ["Server-1;", "Server-2;"]
        assert {replica["node"] for replica in lb.state().values()} == {second}

    for node in (engines.manager, second):
        built = engines.docker(
            "images", "--format={{.Repository}}:{{.Tag}}", f"*-built:{anchor.name}-*", node=node
        )
        for tag in built.split():
            engines.docker("rmi", tag, node=node)


@pytest.mark.long
def test_backup_fails_without_the_volume_of_a_removed_service(anchor: OverlayNetwork, tmp_path: Path) -> None:
    file = str(tmp_path / "backup.tar")
    worker = 'bake = 0\nprocess.server = {command = "sleep 600", stop-timeout = 0}'
    common = f'image = "{IMAGE}"\nnetwork = "{anchor.name}"\nplacement = "node.role==manager"\n{worker}'
    config = tmp_path / "lb.toml"
    config.write_text(f'[service.jobs]\n{common}\n[service.db]\n{common}\nvolume = "{anchor.name}:/data"')

    with SwarmLoadBalancer(anchor, "--empty", replicas=None) as lb:
        assert_succeeds(run(lb, "up", "--config", str(config)))
        assert_succeeds(run(lb, "down", "db", "--config", str(config)))
        assert run(lb, "backup", file).error_code is ErrorCode.INCOMPLETE_BACKUP

        assert_succeeds(run(lb, "forget", "db"))
        assert_succeeds(run(lb, "backup", file))
