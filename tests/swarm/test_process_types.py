"""Workers as Swarm services."""

from pathlib import Path

import pytest

from tests.support.swarm.engines import OverlayNetwork, SwarmLoadBalancer
from tests.support.worker_scenario import check_worker, write_config


@pytest.mark.long
def test_life_of_a_worker(anchor: OverlayNetwork, tmp_path: Path) -> None:
    with SwarmLoadBalancer(anchor, "--config", write_config(tmp_path), replicas=0) as lb:
        lb.run_in_network(lambda: check_worker(lb, outlives_load_balancer=True))
