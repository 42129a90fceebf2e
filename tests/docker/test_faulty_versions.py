"""Page checks, instant rollbacks and a crash during a deployment, with containers."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import remove_fleet_state
from tests.support.docker.anonymous_volumes import remove_anonymous_volumes
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.user_project import BASE_IMAGE, DOCKERFILE, UserProject
from tests.support.faulty_versions import check_all_faults
from tests.support.lost_replica import check_repair_during_deployment
from tests.support.sites import ComposeSite, ProjectSite


@pytest.mark.long
def test_old_container_outlasts_faulty_versions(fleet: str, tmp_path: Path) -> None:
    with DockerBalancer(fleet, "--image", BASE_IMAGE, replicas=0) as lb:
        check_all_faults(ProjectSite(lb, tmp_path, "python", image=BASE_IMAGE))
    remove_fleet_state(f"{fleet}.shop")


@pytest.mark.long
def test_compose_project_outlasts_faulty_versions(project: UserProject) -> None:
    check_all_faults(ComposeSite(project, has_worker=True))


def test_crashed_container_returns_with_its_anonymous_volume(fleet: str, tmp_path: Path) -> None:
    with DockerBalancer(fleet, "--image", BASE_IMAGE, replicas=0) as lb:
        site = ProjectSite(lb, tmp_path, "python", image=BASE_IMAGE)
        check_repair_during_deployment(site, "/data", volume=["/data"])
    remove_anonymous_volumes(f"{fleet}.shop")
    remove_fleet_state(f"{fleet}.shop")


@pytest.mark.long
def test_crashed_compose_container_returns_beside_its_successor(project: UserProject) -> None:
    project.write("Dockerfile", DOCKERFILE + "VOLUME /data\n")
    check_repair_during_deployment(ComposeSite(project), "/data")
    assert len(project.list_replicas("web")) == 1
