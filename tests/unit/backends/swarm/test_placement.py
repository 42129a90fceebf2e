"""The choice of a node for each replica of a Swarm."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from loadbalancer.backends.swarm.placement import (
    LABEL_DRAIN,
    SwarmNode,
    choose_node,
    get_constraints,
    plan_next_move,
    satisfies_constraint,
)
from tests.support.swarm.nodes import make_node


def place(nodes: list[SwarmNode], replicas: int, *placement: str) -> Counter[str | None]:
    used: list[str] = []
    for _ in range(replicas):
        if (chosen := choose_node(nodes, placement, used)) is not None:
            used.append(chosen)
    return Counter(used)


def test_spreads_over_nodes() -> None:
    assert place([make_node("a"), make_node("b"), make_node("c")], 7) == {"a": 3, "b": 2, "c": 2}


def test_spreads_over_zones_first() -> None:
    nodes = [make_node("a1", "a"), make_node("a2", "a"), make_node("a3", "a"), make_node("b1", "b")]
    assert place(nodes, 4, "spread=node.labels.zone") == {"a1": 1, "a2": 1, "b1": 2}


def test_eligible_nodes_differ_by_at_most_one() -> None:
    rng = random.Random(3)
    for _ in range(200):
        nodes = [make_node(str(number), role=rng.choice(["worker", "manager"])) for number in range(5)]
        counts = place(nodes, rng.randrange(20), "node.role==worker")
        eligible = [
            counts[candidate.id] for candidate in nodes if candidate.attributes["node.role"] == "worker"
        ]
        assert not eligible or max(eligible) - min(eligible) <= 1
        assert sum(eligible) == sum(counts.values())


@pytest.mark.parametrize(
    "unavailable",
    [{"state": "down"}, {"state": "unknown"}, {"availability": "drain"}, {"availability": "pause"}],
)
def test_skips_unavailable_node(unavailable: dict[str, str]) -> None:
    assert place([make_node("a", **unavailable), make_node("b")], 2) == {"b": 2}


def test_suspect_node_comes_last() -> None:
    nodes = [make_node("a"), make_node("b")]
    assert choose_node(nodes, [], ["b", "b"], suspect={"a"}) == "b"
    assert choose_node(nodes[:1], [], [], suspect={"a"}) == "a"


def test_no_node_fits() -> None:
    assert choose_node([make_node("a")], ["node.hostname==z"], []) is None


@pytest.mark.parametrize(
    ("constraint", "holds"),
    [
        ("node.role==worker", True),
        ("node.role == WORKER", True),
        ("node.role!=worker", False),
        ("node.labels.zone==", True),
        ("node.labels.disk!=ssd", True),
        ("node.ip==10.0.0.0/24", True),
        ("node.ip!=10.0.0.1", False),
        ("node.ip==nonsense", False),
    ],
)
def test_constraints_match_swarm_semantics(constraint: str, holds: bool) -> None:
    assert satisfies_constraint(make_node("a"), constraint) is holds


def test_normalizes_architecture_names() -> None:
    details = {
        "ID": "x",
        "Spec": {"Role": "manager", "Availability": "active", "Labels": {"zone": "a"}},
        "Description": {
            "Hostname": "one",
            "Platform": {"Architecture": "x86_64", "OS": "linux"},
            "Engine": {"Labels": {"disk": "ssd"}},
        },
        "Status": {"State": "ready", "Addr": "10.0.0.7"},
    }
    read = SwarmNode.from_inspection(details)
    for constraint in (
        *("node.platform.arch==amd64", "node.platform.arch==x86_64", "node.platform.os==linux"),
        *("node.labels.zone==a", "engine.labels.disk==ssd", "node.id==x", "node.ip==10.0.0.7"),
    ):
        assert satisfies_constraint(read, constraint), constraint


def test_spread_is_not_constraint() -> None:
    assert get_constraints(["node.role==worker", "spread=node.labels.zone"]) == ["node.role==worker"]


def rebalance(nodes: list[SwarmNode], places: str, *placement: str) -> tuple[str, int]:
    """Move replicas until none has a better node. Return their nodes, and the number of moves."""
    used, by_id = list(places), {candidate.id: candidate for candidate in nodes}
    for moves in range(100):
        if (move := plan_next_move(by_id, placement, used, should_spread=True)) is None:
            return "".join(sorted(used)), moves
        used[used.index(move[0].id)] = move[1].id
    raise AssertionError("the moves do not end")


def test_moves_only_to_improve_spread() -> None:
    assert rebalance([make_node("a"), make_node("b"), make_node("c")], "aaaaaa") == ("aabbcc", 4)
    assert rebalance([make_node("a"), make_node("b")], "abb") == ("abb", 0)
    assert rebalance([make_node("a"), make_node("b", availability="pause")], "aa") == ("aa", 0)
    assert rebalance([make_node("a"), make_node("b", role="manager")], "aa", "node.role==worker") == ("aa", 0)
    zones = [make_node("a", "east"), make_node("b", "east"), make_node("c", "west")]
    assert rebalance(zones, "aabb", "spread=node.labels.zone") == ("abcc", 2)


def test_evacuates_node_unless_last() -> None:
    a, b = (replace(make_node(name), attributes={LABEL_DRAIN: ""}) for name in "ab")
    assert rebalance([a, make_node("b")], "aab") == ("bbb", 2)
    assert rebalance([a, b], "aaa") == ("aaa", 0)
