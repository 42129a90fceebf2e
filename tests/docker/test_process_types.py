"""Workers as containers."""

from pathlib import Path

import pytest

from tests.support.docker.balancer import DockerBalancer
from tests.support.worker_scenario import check_worker, write_config

pytestmark = pytest.mark.usefixtures("images")


def test_life_of_a_worker(fleet: str, tmp_path: Path) -> None:
    with DockerBalancer(fleet, "--config", write_config(tmp_path), replicas=0) as lb:
        check_worker(lb, outlives_load_balancer=True)
