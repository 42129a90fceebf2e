"""A Docker Engine ends with all its containers, as in a power cut, and starts again.

The engine is a node of the Swarm, because no other test engine may be stopped. The replicas are containers of
that engine alone.
"""

import os
import uuid
from collections.abc import Iterator, Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import HttpResponse, LoadBalancer, eventually
from tests.support.swarm.engines import IMAGE, LIBC, REPLICA, WAIT_TIMEOUT_SECONDS, SwarmCluster, host_pid


class NodeLoadBalancer(LoadBalancer):
    """A load balancer with `--backend docker` in the network of a node.

    Args:
        engines: The engines.
        node: The name of the node.
        fleet: The name of its fleet.
    """

    wait_timeout = WAIT_TIMEOUT_SECONDS

    def __init__(self, engines: SwarmCluster, node: str, fleet: str) -> None:
        super().__init__(
            *("--backend", "docker", "--fleet", fleet, "--image", IMAGE, "--command", "python /replica.py"),
            *("--volume", f"{REPLICA}:/replica.py:ro", "--env", "HOST=0.0.0.0", "--start-timeout", "60"),
            *("--drain-timeout", "1", "--stop-timeout", "1"),
        )
        self.engines, self.node = engines, node
        run = ("run", "--detach", "--rm", "--network", "host", IMAGE, "sleep", "60")
        inside = engines.docker(*run, node=node)
        # The node keeps its network without the engine, and the test keeps it open.
        self._network = os.open(f"/proc/{host_pid(inside)}/ns/net", os.O_RDONLY)
        engines.docker("kill", inside, node=node)
        network = f"--net=/proc/{os.getpid()}/fd/{self._network}"
        self.wrap("nsenter", network, "env", f"DOCKER_HOST={engines.nodes[node]}")
        self._threads = ThreadPoolExecutor(2, initializer=lambda: LIBC.setns(self._network, 0))

    def call(
        self, method: str, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> HttpResponse:
        """Send a request to the load balancer from within its network."""
        send = super().call
        return self._threads.submit(lambda: send(method, path, body, headers)).result()

    def deploy(self, **env: str) -> str:
        """Deploy other variables, and return how that has ended."""
        assert self.call("POST", "/lb/deploy", {"env": env, "bake": 0}).status == 202

        def state() -> str:
            return str(self.call("GET", "/lb/deploy").json["message"]["state"])

        eventually(lambda: state() in ("done", "rolled-back", "failed"), "it has ended", WAIT_TIMEOUT_SECONDS)
        return state()


@pytest.fixture
def lb(engines: SwarmCluster) -> Iterator[NodeLoadBalancer]:
    """Yield a load balancer that does not run yet. Its engine may be stopped, and runs afterwards."""
    node, fleet = [*engines.nodes][-1], f"lbtest-{uuid.uuid4().hex[:8]}"
    yield NodeLoadBalancer(engines, node, fleet)
    engines.run("boot", node)
    engines.wait_until(node, "ready")
    kept = ("volume", "ls", "--quiet", "--filter", f"label=loadbalancer.document={fleet}")
    engines.docker("volume", "rm", *engines.docker(*kept, node=node).split(), node=node)


@pytest.mark.long
def test_restores_last_good_version_after_engine_crash(lb: NodeLoadBalancer) -> None:
    with lb:
        assert lb.call("POST", "/add", {"n": 1}).status == 200
        names = lb.members()
        assert lb.deploy(BEHAVIOUR="good") == "done"
        assert [lb.deploy(BEHAVIOUR="exits") for _ in range(2)] == ["rolled-back"] * 2

        def as_before(ended: Set[str] = frozenset()) -> bool:
            """Whether all serve, in none of the ended containers. Until it hears of the end, these show."""
            state = lb.state()
            return [*state] == names and all(
                (one["state"], one["version"]) == ("up", 2) and one["id"] not in ended
                for one in state.values()
            )

        eventually(as_before, "all replicas have the good version", WAIT_TIMEOUT_SECONDS)
        for load_balancer_dies in (False, True):
            before, mark = {one["id"] for one in lb.state().values()}, lb.mark()
            lb.engines.run("crash", lb.node)
            lb.wait_for(LogCode.ENGINE_UNAVAILABLE, after=mark)
            if load_balancer_dies:
                lb.kill()
            lb.engines.run("boot", lb.node)
            if load_balancer_dies:
                lb.start()
            eventually(partial(as_before, before), "the good version is back", WAIT_TIMEOUT_SECONDS)
        versions = lb.call("GET", "/lb/versions").json["message"]["versions"]
        assert [one["version"] for one in versions if one["good"]] == [2, 1], "the way back is there"
