"""The limits and variables that a process replica inherits from the load balancer."""

import sys
from pathlib import Path

import pytest

from tests.support.harness import LoadBalancer


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux changes the limits of another process")
def test_replica_inherits_original_file_limit() -> None:
    balancer = LoadBalancer(replicas=1)
    balancer.wrap("sh", "-c", 'ulimit -S -n 700; exec "$@"', "-")

    def limit(pid: int) -> str:
        with open(f"/proc/{pid}/limits") as limits:
            return next(line.split()[3] for line in limits if line.startswith("Max open files"))

    with balancer:
        assert limit(balancer.pid("Server-1")) == "700"
        assert int(limit(balancer.process.pid)) > 700, "the load balancer itself may open more"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the environment of another process")
def test_replica_does_not_inherit_lb_variables() -> None:
    """They may be secrets, also those of another service."""
    options = {
        "LB_ADMIN_TOKEN": "sesame",
        "LB_SERVICE_API_ENV": "PASSWORD=geheim",
        "LB_SERVICE_API_PATH": "/api",
    }
    with LoadBalancer(replicas=1, env={**options, "LB_SERVICE_API_REPLICAS": "0", "COLOUR": "blue"}) as lb:
        pid = int(
            lb.call("GET", "/lb/replicas", None, {"Authorization": "Bearer sesame"}).json["message"][
                "replicas"
            ][0]["id"]
        )
        found = Path(f"/proc/{pid}/environ").read_text().split("\0")
    assert "COLOUR=blue" in found
    assert not [variable for variable in found if variable.startswith("LB_")]
