"""A change happens whole or not at all, and `rollback` undoes it, with containers."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import remove_fleet_state
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.user_project import BASE_IMAGE, UserProject
from tests.support.sites import ComposeSite, ProjectSite
from tests.support.whole_changes import check_whole_changes


@pytest.mark.long  # `tests/e2e/deploy/test_whole_changes.py` has this scenario with processes.
def test_containers_switch_together_with_their_settings(fleet: str, tmp_path: Path) -> None:
    with DockerBalancer(fleet, "--image", BASE_IMAGE, replicas=0) as lb:
        check_whole_changes(ProjectSite(lb, tmp_path, "python", image=BASE_IMAGE))
    remove_fleet_state(f"{fleet}.shop")


@pytest.mark.long
def test_compose_project_switches_together_with_its_settings(project: UserProject) -> None:
    check_whole_changes(ComposeSite(project))
