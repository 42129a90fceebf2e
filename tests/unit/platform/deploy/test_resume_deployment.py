"""A load balancer ends in order during a deployment, and the next one ends the deployment (virtual clock).

`tests/unit/simulation/test_product.py` has load balancers that are killed.
"""

import pytest

from loadbalancer.platform.deploy.request import DeploymentRequest
from tests.support.fleet.fakes import FakeBackend, advance_time, make_service, wait_until


@pytest.mark.virtual_time
async def test_deployment_resumes_after_shutdown() -> None:
    backend = FakeBackend()
    service, _ = make_service(backend, replicas=2)
    await service.open()
    await advance_time(1.0)
    await service.deployer.deploy(DeploymentRequest(bake=5.0))
    await wait_until(lambda: service.deployer.describe().state == "baking", within=5)
    await service.close(keep=True)
    assert len(backend.engine.running) == 2
    successor, _ = make_service(FakeBackend(engine=backend.engine), replicas=2)
    await successor.open()
    await wait_until(lambda: successor.deployer.describe().state == "done", within=30)
    await successor.pool.remove(2)
    await successor.close()
    assert not backend.engine.containers
