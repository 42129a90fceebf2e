"""A load balancer ends in order during a deployment, and the next one ends the deployment (virtual clock).

`tests/unit/simulation/test_product.py` has load balancers that are killed.
"""

from loadbalancer.platform.deploy.request import DeploymentRequest
from tests.support.fleet.fakes import FakeBackend, advance_time, make_fleet, scenario, wait_until


@scenario
async def test_deployment_resumes_after_shutdown() -> None:
    backend = FakeBackend()
    fleet, _ = make_fleet(backend, replicas=2)
    await fleet.open()
    await advance_time(1.0)
    await fleet.deploy(DeploymentRequest(bake=5.0))
    await wait_until(lambda: fleet.describe_deployment().state == "baking", within=5)
    await fleet.close(keep=True)
    assert len(backend.engine.running) == 2
    successor, _ = make_fleet(FakeBackend(engine=backend.engine), replicas=2)
    await successor.open()
    await wait_until(lambda: successor.describe_deployment().state == "done", within=30)
    await successor.remove(2)
    await successor.close()
    assert not backend.engine.containers
