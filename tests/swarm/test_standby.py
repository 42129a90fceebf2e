"""Two load balancers on one fleet of a Swarm: when the active one stands still, the other goes on.

The end of the active one is in `tests/docker/test_standby.py`: the election is the same.
"""

import copy
import json
import signal
import time
from collections import defaultdict

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import eventually
from tests.support.swarm.engines import (
    IMAGE,
    WAIT_TIMEOUT_SECONDS,
    LoadGenerator,
    OverlayNetwork,
    SwarmLoadBalancer,
    host_pid,
)


def list_service_events(anchor: OverlayNetwork, since: float) -> dict[str, list[str]]:
    """Return how services have come and gone, one after the other, by the Swarm's own log."""
    log = anchor.engines.docker(
        *("events", "--since", f"{since:.3f}", "--until", f"{time.time():.3f}"),
        *("--filter", "type=service", "--format", "{{json .}}"),
    )
    found: dict[str, list[str]] = defaultdict(list)
    for event in map(json.loads, log.splitlines()):
        if event["Action"] != "update":
            found[event["Actor"]["Attributes"]["name"]].append(event["Action"])
    return found


def test_standby_takes_over_services(anchor: OverlayNetwork) -> None:
    active = SwarmLoadBalancer(anchor, "--standby", replicas=2)
    other = SwarmLoadBalancer(anchor, "--standby", "--replicas", "2", replicas=0)  # Another N would come out.
    with active, other:
        other.wait_for(LogCode.STANDBY_STARTED)
        eventually(
            lambda: other.call("GET", "/lb/health").json["message"] == "serving (standby)",
            "it knows the replicas",
            WAIT_TIMEOUT_SECONDS,
        )
        before = {name: replica["id"] for name, replica in active.state().items()}
        credentials = active.admin_headers
        place = anchor.engines.task_nodes(anchor.name)["Server-1"]
        started_at = time.time()
        with LoadGenerator(other) as load:
            active.process.send_signal(signal.SIGSTOP)
            struck = time.monotonic()
            other.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            print(f"taken over after {time.monotonic() - struck:.1f} s")
            for name in before:
                other.wait_for(LogCode.REPLICA_UP, replica=name)
            assert other.call("GET", "/lb/env", None, credentials).status == 200, "the token is the same"
            mark = other.mark()
            anchor.engines.docker("kill", before["Server-1"], node=place)
            other.wait_for(LogCode.REPLICA_DOWN, after=mark, replica="Server-1")
            other.wait_for(LogCode.REPLICA_UP, after=mark, replica="Server-1")
            active.process.send_signal(signal.SIGCONT)
            active.wait_for(LogCode.LEADERSHIP_LOST)
        assert load.failures == []
        # If two of them changed the services, there would be more.
        assert list_service_events(anchor, started_at) == {"Server-1": ["remove", "create"]}


@pytest.mark.long
def test_disconnected_standby_serves_through_deployment(anchor: OverlayNetwork) -> None:
    # They look for each other at 127.0.0.1, and each has a network namespace of its own.
    docker, apart = anchor.engines.docker, copy.copy(anchor)
    container = docker("run", "--detach", "--init", "--network", anchor.name, IMAGE, "sleep", "infinity")
    apart.pid = host_pid(container)
    try:
        with (
            SwarmLoadBalancer(anchor, "--standby", replicas=2) as active,
            SwarmLoadBalancer(apart, "--standby", "--heartbeat-timeout", "1", replicas=0) as disconnected,
        ):
            disconnected.wait_for(LogCode.LEADER_SYNC_FAILED)
            eventually(
                lambda: disconnected.call("GET", "/home").status == 200,
                "it has found them",
                WAIT_TIMEOUT_SECONDS,
            )
            with LoadGenerator(disconnected) as load:
                assert active.call("POST", "/lb/deploy", {"bake": 0}).status == 202
                active.wait_for(LogCode.DEPLOYMENT_DONE)
                eventually(
                    lambda: (
                        {disconnected.call("GET", "/home").body for _ in range(30)}
                        == {b"Server-1 2", b"Server-2 2"}
                    ),
                    "the new replicas get all requests",
                    WAIT_TIMEOUT_SECONDS,
                )
            assert load.failures == []
    finally:
        docker("rm", "--force", container)
