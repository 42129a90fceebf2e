"""Follows a deployment of a simulated fleet."""

from loadbalancer.fleet.api_views import DeploymentState
from loadbalancer.fleet.core import ReplicaPool
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.rollback import RollbackRequest
from tests.support.fleet.fakes import wait_until

QUICK_DEPLOYMENT = DeploymentRequest(bake=1.0)


def get_stage(service: Service) -> str:
    return service.deployer.describe().state


def get_versions(pool: ReplicaPool) -> list[int]:
    return [replica.version.number for replica in pool.replica_set.sorted_replicas()]


async def start_rollback(service: Service, to: int | None = None) -> DeploymentState:
    """Start a rollback as `DELETE /lb/deploy` does."""
    return await service.deployer.roll_back(RollbackRequest(to, expects_reversal=True))


async def wait_for_stage(service: Service, expected: str, within: float = 120) -> None:
    await wait_until(lambda: not service.deployer.is_running, within)
    assert get_stage(service) == expected, service.deployer.describe()
