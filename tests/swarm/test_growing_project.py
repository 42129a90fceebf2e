"""A running project keeps serving while it grows, in a Swarm."""

from pathlib import Path

import pytest

from tests.support.growing_project import check_growing_project
from tests.support.sites import ProjectSite
from tests.support.swarm.engines import IMAGE, OverlayNetwork, SwarmLoadBalancer


@pytest.mark.long  # `tests/docker/test_growing_project.py` has this scenario with one engine.
def test_an_image_grows(anchor: OverlayNetwork, tmp_path: Path) -> None:
    with SwarmLoadBalancer(anchor, "--empty", replicas=None) as lb:
        site = ProjectSite(lb, tmp_path, "python")
        lb.run_in_network(
            lambda: check_growing_project(site, tmp_path, "python", image=IMAGE, network=anchor.name)
        )
