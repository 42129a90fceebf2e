"""A change happens whole or not at all, and `rollback` undoes it, in a Swarm."""

from pathlib import Path

import pytest

from tests.support.sites import ProjectSite
from tests.support.swarm.engines import IMAGE, OverlayNetwork, SwarmLoadBalancer
from tests.support.whole_changes import check_whole_changes


@pytest.mark.long
def test_tasks_switch_together_with_their_settings(anchor: OverlayNetwork, tmp_path: Path) -> None:
    with SwarmLoadBalancer(anchor, replicas=0) as lb:
        site = ProjectSite(lb, tmp_path, "python", image=IMAGE, network=anchor.name)
        lb.run_in_network(lambda: check_whole_changes(site))
