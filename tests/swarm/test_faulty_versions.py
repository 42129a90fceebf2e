"""Page checks, instant rollbacks and a crash during a deployment, in a Swarm."""

from pathlib import Path

import pytest

from tests.support.faulty_versions import check_all_faults
from tests.support.lost_replica import check_repair_during_deployment
from tests.support.sites import ProjectSite
from tests.support.swarm.engines import IMAGE, OverlayNetwork, SwarmLoadBalancer


@pytest.mark.long
def test_old_task_outlasts_faulty_versions(anchor: OverlayNetwork, tmp_path: Path) -> None:
    with SwarmLoadBalancer(anchor, replicas=0) as lb:
        site = ProjectSite(lb, tmp_path, "python", image=IMAGE, network=anchor.name)
        lb.run_in_network(lambda: check_all_faults(site))


@pytest.mark.long
def test_crashed_task_returns_with_its_volume(anchor: OverlayNetwork, tmp_path: Path) -> None:
    with SwarmLoadBalancer(anchor, replicas=0) as lb:
        site = ProjectSite(lb, tmp_path, "python", image=IMAGE, network=anchor.name)
        lb.run_in_network(lambda: check_repair_during_deployment(site, "/data", volume=["/data"]))
