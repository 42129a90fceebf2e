"""Page checks and instant rollbacks in a Swarm."""

from pathlib import Path

import pytest

from tests.support.faulty_versions import check_all_faults
from tests.support.sites import ProjectSite
from tests.support.swarm.engines import IMAGE, OverlayNetwork, SwarmLoadBalancer


@pytest.mark.long
def test_old_task_outlasts_faulty_versions(anchor: OverlayNetwork, tmp_path: Path) -> None:
    with SwarmLoadBalancer(anchor, replicas=0) as lb:
        site = ProjectSite(lb, tmp_path, "python", image=IMAGE, network=anchor.name)
        lb.run_in_network(lambda: check_all_faults(site))
