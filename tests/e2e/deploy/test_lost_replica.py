"""The only replica crashes while its successor is starting."""

import pytest

from tests.support.harness import PYTHON, LoadBalancer
from tests.support.lost_replica import check_repair_during_deployment
from tests.support.sites import ProjectSite


@pytest.mark.parametrize("workers", ["1", "2"])
def test_old_version_serves_again_and_the_deployment_goes_on(tmp_path, workers):
    (data := tmp_path / "data").mkdir()
    with LoadBalancer("--backend", "process", "--empty", "--workers", workers, replicas=None) as lb:
        check_repair_during_deployment(ProjectSite(lb, tmp_path / "shop", PYTHON), str(data))
