"""Page checks and instant rollbacks with containers."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import remove_fleet_state
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.user_project import BASE_IMAGE, UserProject
from tests.support.faulty_versions import check_all_faults
from tests.support.sites import ComposeSite, ProjectSite


@pytest.mark.long
def test_old_container_outlasts_faulty_versions(fleet: str, tmp_path: Path) -> None:
    with DockerBalancer(fleet, "--image", BASE_IMAGE, replicas=0) as lb:
        check_all_faults(ProjectSite(lb, tmp_path, "python", image=BASE_IMAGE))
    remove_fleet_state(f"{fleet}.shop")


@pytest.mark.long
def test_compose_project_outlasts_faulty_versions(project: UserProject) -> None:
    check_all_faults(ComposeSite(project, has_worker=True))
