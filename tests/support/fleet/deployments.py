"""Follows a deployment of a simulated fleet."""

from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.service.service import Fleet
from tests.support.fleet.fakes import wait_until

QUICK_DEPLOYMENT = DeploymentRequest(bake=1.0)


def get_stage(fleet: Fleet) -> str:
    return fleet.describe_deployment().state


def get_versions(fleet: Fleet) -> list[int]:
    return [replica.version.number for replica in fleet._replica_set.sorted_replicas()]


async def wait_for_stage(fleet: Fleet, expected: str, within: float = 120) -> None:
    await wait_until(lambda: not fleet.is_deploying, within)
    assert get_stage(fleet) == expected, fleet.describe_deployment()
