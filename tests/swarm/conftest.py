"""Fixtures for tests with a Swarm of several engines. The tests are skipped where no such engines can be had.

`TEST_SWARM` names the script that controls the nodes, which is usually `tools/ci/swarm`.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.swarm.engines import OverlayNetwork, SwarmCluster

TEST_TIMEOUT_SECONDS = 600
"""Seconds for one test. Several engines on one busy machine are slow."""

SCRIPT = os.environ.get("TEST_SWARM", "")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = [item for item in items if Path(__file__).parent in item.path.parents]
    for item in here:
        item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_SECONDS))
    if here and (not SCRIPT or len(SwarmCluster.find(SCRIPT).nodes) < 2):
        reason = "no Docker Engines that are one Swarm: TEST_SWARM names a script that makes them"
        for item in here:
            item.add_marker(pytest.mark.skip(reason=reason))


@pytest.fixture(scope="session")
def engines() -> SwarmCluster:
    return SwarmCluster.find(SCRIPT)


@pytest.fixture
def anchor(engines: SwarmCluster) -> Iterator[OverlayNetwork]:
    """Yield a network for one load balancer. Afterwards, no service or config of the fleet may be left."""
    with OverlayNetwork(engines) as anchor:
        yield anchor
