"""Nodes are emptied, drained and come back, as for an update of their systems."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.fleet.rules.reason_codes import ReasonCode
from tests.support.harness import eventually
from tests.support.swarm.engines import (
    WAIT_TIMEOUT_SECONDS,
    LoadGenerator,
    OverlayNetwork,
    SwarmCluster,
    SwarmLoadBalancer,
)


@contextmanager
def evacuate_nodes(engines: SwarmCluster, *nodes: str) -> Iterator[None]:
    try:
        for node in nodes:
            engines.update_node("--label-add", "loadbalancer.drain", node)
        yield
    finally:
        for node in nodes:
            engines.update_node("--label-rm", "loadbalancer.drain", node)


def get_used_nodes(anchor: OverlayNetwork, replicas: int) -> set[str]:
    services = anchor.engines.services
    eventually(
        lambda: len(services(anchor.name)) == replicas, "the former ones are gone", WAIT_TIMEOUT_SECONDS
    )
    return {*anchor.engines.task_nodes(anchor.name).values()}


@pytest.mark.long
def test_evacuation_and_rebalancing_fail_no_request(anchor: OverlayNetwork) -> None:
    first, *others = anchor.engines.nodes
    with SwarmLoadBalancer(anchor, replicas=2) as lb, LoadGenerator(lb) as load:
        with evacuate_nodes(anchor.engines, *others):
            moved = lb.wait_for(LogCode.REPLICA_MOVED)
            assert moved["reason_code"] == ReasonCode.NODE_EVACUATED
            assert moved["reason"] in lb.state()[moved["replica"]]["reason"]
            assert get_used_nodes(anchor, 2) == {first}
        assert lb.wait_for(LogCode.REPLICA_MOVED, 2)["reason_code"] == ReasonCode.REBALANCED
        assert len(get_used_nodes(anchor, 2)) == 2
    assert load.failures == []
    lb.assert_not_logged(LogCode.REPLICA_DOWN)


@pytest.mark.long
def test_last_replica_serves_during_node_drain(anchor: OverlayNetwork) -> None:
    engines = anchor.engines
    *others, last = engines.nodes
    with SwarmLoadBalancer(anchor, "--queue-timeout", "60", replicas=0) as lb:
        with evacuate_nodes(engines, *others):
            assert lb.call("POST", "/add", {"n": 1, "hostnames": ["S1"]}).status == 200
            eventually(
                lambda: "S1" in engines.docker("ps", node=last),
                "it is on the last node",
                WAIT_TIMEOUT_SECONDS,
            )
            assert get_used_nodes(anchor, 1) == {last}
        before = lb.state()["S1"]["id"]
        try:
            with LoadGenerator(lb) as load:
                engines.update_node("--availability", "drain", last)
                eventually(
                    lambda: (one := lb.state()["S1"])["id"] != before and one["state"] == "up",
                    "another serves",
                    WAIT_TIMEOUT_SECONDS,
                )
        finally:
            engines.update_node("--availability", "active", last)
    # On a busy machine the Swarm ends it before the successor is ready. But it is not given up for the drain.
    lb.assert_not_logged(LogCode.REPLICA_DOWN, reason_code=ReasonCode.NODE_DRAINED)
    assert load.failures == []
