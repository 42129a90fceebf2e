"""Replicas as services of a Swarm of several nodes: their life, and the end of a node."""

import json
import subprocess
import time
from collections import Counter
from collections.abc import Iterator

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.assertions import assert_mentions
from tests.support.harness import eventually
from tests.support.swarm.engines import (
    WAIT_TIMEOUT_SECONDS,
    LoadGenerator,
    OverlayNetwork,
    SwarmCluster,
    SwarmLoadBalancer,
)


@pytest.fixture
def lb(engines: SwarmCluster) -> Iterator[SwarmLoadBalancer]:
    """A load balancer with two replicas, which have a secret.

    The tests do not share it, because most of them move its replicas to other nodes.
    """
    with OverlayNetwork(engines) as anchor:
        engines.docker("secret", "create", anchor.name, "-", stdin="open sesame")
        try:
            with SwarmLoadBalancer(anchor, "--swarm-secret", f"{anchor.name}:word", replicas=2) as running:
                yield running
        finally:
            engines.docker("secret", "rm", anchor.name)


def test_replicas_are_named_services_spread_over_nodes(lb: SwarmLoadBalancer) -> None:
    engines, fleet = lb.anchor.engines, lb.anchor.name
    places = engines.task_nodes(fleet)
    assert sorted(places) == ["Server-1", "Server-2"]
    assert len(set(places.values())) == 2, "replicas are spread over the nodes"
    added = lb.call("POST", "/add", {"n": 1, "hostnames": ["S5"]})
    assert added.json["message"]["replicas"] == ["Server-1", "Server-2", "S5"]
    answers = Counter(lb.call("GET", "/home").body for _ in range(60))
    assert answers.keys() == {b"Server-1 1", b"Server-2 1", b"S5 1"}
    container = lb.state()["S5"]["id"]
    read = ("exec", container, "cat", "/run/secrets/word", "/etc/hostname")
    assert engines.docker(*read, node=engines.task_nodes(fleet)["S5"]).split() == ["open", "sesameS5"]
    assert lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["S5"]}).status == 200
    assert "S5" not in engines.services(fleet)


def test_replaces_dead_task(lb: SwarmLoadBalancer) -> None:
    engines, fleet = lb.anchor.engines, lb.anchor.name
    before = engines.services(fleet)
    place, container = engines.task_nodes(fleet)["Server-2"], lb.state()["Server-2"]["id"]
    mark = lb.mark()
    engines.docker("kill", container, node=place)
    assert "SIGKILL" in lb.wait_for(LogCode.REPLICA_DOWN, after=mark, replica="Server-2")["reason"]
    assert lb.wait_for(LogCode.REPLICA_UP, after=mark, replica="Server-2")["id"] != container[:12]
    assert engines.services(fleet).keys() == before.keys()
    engines.docker("service", "rm", "Server-1")
    lb.wait_for(LogCode.REPLICA_DOWN, after=mark, replica="Server-1")
    lb.wait_for(LogCode.REPLICA_UP, after=mark, replica="Server-1")


def test_node_drain_fails_no_request(lb: SwarmLoadBalancer) -> None:
    engines = lb.anchor.engines
    places = engines.task_nodes(lb.anchor.name)
    name, drained = next(place for place in places.items() if place[1] != engines.manager)
    try:
        with LoadGenerator(lb) as load:
            mark = lb.mark()
            engines.update_node("--availability", "drain", drained)
            down = lb.wait_for(LogCode.REPLICA_DOWN, after=mark, replica=name)
            assert down["reason_code"] == ReasonCode.NODE_DRAINED
            lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)
        assert load.failures == []
    finally:
        engines.update_node("--availability", "active", drained)


def test_deployment_fails_no_request(lb: SwarmLoadBalancer) -> None:
    with LoadGenerator(lb) as load:
        started = lb.call("POST", "/lb/deploy", {"env": {"B": "2"}, "bake": 0.2})
        assert started.status == 202, started.body
        ended = lb.wait_for(LogCode.DEPLOYMENT_DONE)
        assert (ended["replaced"], ended["version"]) == (2, 2)
        eventually(
            lambda: sorted(lb.anchor.engines.services(lb.anchor.name)) == ["Server-1-v2", "Server-2-v2"],
            "only the successors are left",
            WAIT_TIMEOUT_SECONDS,
        )
        lb.call("DELETE", "/lb/deploy")
        lb.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK)
        assert {replica["version"] for replica in lb.state().values()} == {1}
    assert load.sent > 50
    assert load.failures == []


def test_reschedules_replicas_of_lost_node(lb: SwarmLoadBalancer) -> None:
    engines, fleet = lb.anchor.engines, lb.anchor.name
    places = engines.task_nodes(fleet)
    lost = next(node for node in places.values() if node != engines.manager)
    there = [name for name, node in places.items() if node == lost]
    replicas = len(lb.members())

    def have_left_rotation() -> bool:
        # Until Swarm calls the node down, its replicas are only unreachable.
        codes = (LogCode.REPLICA_DOWN, LogCode.REPLICA_LOAD_CHANGED)
        return set(there) <= {record["replica"] for record in lb.records[mark:] if record["code"] in codes}

    try:
        with LoadGenerator(lb) as load:
            mark = lb.mark()
            engines.run("crash", lost)
            ended = time.monotonic()
            eventually(have_left_rotation, "the lost replicas have left the rotation")
            left = time.monotonic()
            for name in there:
                lb.wait_for(LogCode.REPLICA_UP, after=mark, replica=name)
            back = time.monotonic()
        late = [failure for failure in load.failures if failure[0] > left + 5]
        assert late == [], "requests fail although the lost replicas have left the ring"
        print(json.dumps({"left": left - ended, "back": back - ended, "failed": len(load.failures)}))

        # A temporary replacement has a service of its own. The original's is removed when its node is down.
        eventually(lambda: len(engines.services(fleet)) == replicas, "each replica has one service")
        assert lost not in engines.task_nodes(fleet).values()
        assert [replica["state"] for replica in lb.state().values()] == ["up"] * replicas
    finally:
        engines.run("boot", lost)
        engines.wait_until(lost, "ready")


@pytest.mark.long  # `test_standby.py` also adopts the services of another load balancer.
@pytest.mark.usefixtures("lb")
def test_adopts_replicas_after_crash(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    lb = SwarmLoadBalancer(anchor, replicas=2)
    with lb:
        before = {name: replica["id"] for name, replica in lb.state().items()}
        other = SwarmLoadBalancer(anchor, replicas=2)
        second = subprocess.run(other._argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS)
        assert second.returncode == 1
        assert any(anchor.name in line and "--standby" in line for line in second.stderr.splitlines())
        lb.kill()
        # The fixture's fleet has a service called Server-1, so ours is called Server-1-v1.
        (place,) = [node for name, node in engines.task_nodes(anchor.name).items() if "Server-1" in name]
        engines.docker("kill", before["Server-1"], node=place)
        lb.start()
        after = {name: replica["id"] for name, replica in lb.state().items()}
        assert after["Server-2"] == before["Server-2"]
        assert after["Server-1"] != before["Server-1"]


def test_a_start_refuses_an_edit_that_deletes_written_data(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    with SwarmLoadBalancer(anchor, replicas=len(engines.nodes)) as lb:
        lb.expect_error(LogCode.CONFIG_APPLY_FAILED)
        before = {name: replica["id"] for name, replica in lb.state().items()}
        name = next(name for name, node in engines.task_nodes(anchor.name).items() if node == engines.manager)
        engines.docker("exec", before[name], "sh", "-c", "mkdir /uploads; echo x > /uploads/a.jpg")

        lb.kill()
        lb.add_options("--env", "A=1")
        lb.start()

        assert "/uploads/" in lb.wait_for(LogCode.CONFIG_APPLY_FAILED)["reason"]
        assert {name: replica["id"] for name, replica in lb.state().items()} == before


def test_rejections_name_option(anchor: OverlayNetwork) -> None:
    def refusal(*options: str) -> str:
        lb = SwarmLoadBalancer(anchor, *options)
        return subprocess.run(lb._argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS).stderr

    assert_mentions(refusal("--swarm-secret", "nonesuch"), "--swarm-secret", "nonesuch")
    assert_mentions(refusal("--network", "bridge"), "--network", "bridge", "--driver overlay")
    with SwarmLoadBalancer(anchor, "--volume", "/nonesuch:/data", replicas=0) as lb:
        lb.expect_error(LogCode.REQUEST_FAILED)
        added = lb.call("POST", "/add", {"n": 1, "hostnames": ["S1"]})
        assert (added.status, added.error_code) == (500, ErrorCode.REPLICA_START_FAILED)
        assert_mentions(added.json["message"], "S1", "--volume", "path does not exist: /nonesuch")


def test_empty_volume_does_not_replace_one_from_compose(anchor: OverlayNetwork) -> None:
    docker, old = anchor.engines.docker, f"shop_{anchor.name}"
    labels = ("--label=loadbalancer.project=shop", f"--label=com.docker.compose.volume={anchor.name}")
    docker("volume", "create", *labels, old)
    try:
        with SwarmLoadBalancer(anchor, "--volume", f"{anchor.name}:/data", replicas=0) as lb:
            lb.expect_error(LogCode.REQUEST_FAILED)
            added = lb.call("POST", "/add", {"n": 1})
            assert added.status == 500
            assert_mentions(added.json["message"], old, f"docker volume create {anchor.name}")
    finally:
        docker("volume", "rm", old)


@pytest.mark.long  # `tests/unit/backends/swarm/test_service_spec.py` has the rule.
def test_braces_arrive_unchanged(anchor: OverlayNetwork) -> None:
    secret, path = "k9{{x7{{{.Node.ID}}}", "/{{.Task.ID}}"
    with SwarmLoadBalancer(anchor, "--env", f"KEY={secret}", "--tmpfs", path, replicas=1) as lb:
        container = lb.state()["Server-1"]["id"]
        (node,) = anchor.engines.task_nodes(anchor.name).values()
        script = f"printenv KEY && ls -d '{path}'"
        assert anchor.engines.docker("exec", container, "sh", "-c", script, node=node).split() == [
            secret,
            path,
        ]
        lb.kill()
        lb.start()
        assert (lb.state()["Server-1"]["id"], lb.state()["Server-1"]["version"]) == (container, 1)
