"""Swarm replicas that ignore SIGTERM."""

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.swarm.engines import OverlayNetwork, SwarmLoadBalancer

IGNORE_SIGTERM_COMMAND = """sh -c 'trap "" TERM; python -m http.server $PORT'"""


@pytest.mark.long
def test_logs_replica_killed_after_stop_timeout(anchor: OverlayNetwork) -> None:
    with SwarmLoadBalancer(
        anchor, "--command", IGNORE_SIGTERM_COMMAND, "--stop-timeout", "1", replicas=1
    ) as lb:
        assert lb.call("DELETE", "/rm", {"n": 1}).status == 200
        assert "1 s" in lb.wait_for(LogCode.STOP_TIMEOUT_EXCEEDED)["reason"]
