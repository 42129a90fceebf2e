"""A replica fails during a deployment while the container engine is unavailable."""

import pytest

from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.state.deployment import RollbackCause
from tests.support.fleet.blocking_request import BlockingRequest
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    run,
    running_service,
    wait_until,
)

pytestmark = pytest.mark.slow


async def deploy_with_failure(fault: str, hostname: str, *, engine_outage: bool) -> tuple[str, object]:
    """Break a replica while the first new one bakes, and return the deployment's outcome and its cause."""
    backend = FakeBackend()
    async with running_service(backend, replicas=3, response=21) as (service, journal):
        await service.deployer.deploy(DeploymentRequest(bake=60.0))
        await wait_until(lambda: service.deployer.describe().state == "baking", within=10)
        assert backend.container("Server-1").version.number == 2
        if fault == "stuck request":
            BlockingRequest(service, backend, hostname)
            await advance_time(20)  # Another instance takes over, and the busy one may still recover.
        backend.engine.is_unreachable = engine_outage
        if fault != "stuck request":
            (backend.crash if fault == "exit" else backend.hang)(hostname)
        await advance_time(30)
        assert hostname in journal.hostnames_for("down") + journal.hostnames_for("hung")
        backend.engine.reconnect()
        await wait_until(lambda: not service.deployer.is_running, within=300)
        await advance_time(60)
        outcome = service.deployer.describe()
        versions = [container.version.number for container in backend.engine.running.values()]
        assert versions == [2 if outcome.state == "done" else 1] * 3
        assert len(service.pool.snapshot.upstreams) == 3
        return outcome.state, outcome.cause


@pytest.mark.parametrize("fault", ["exit", "hang", "stuck request"])
@pytest.mark.parametrize("hostname", ["Server-1", "Server-3"], ids=["new", "old"])
@pytest.mark.virtual_time
async def test_failure_during_an_engine_outage_does_not_roll_back(fault: str, hostname: str) -> None:
    assert (await deploy_with_failure(fault, hostname, engine_outage=True)) == ("done", None)


@pytest.mark.parametrize("fault", ["exit", "hang", "stuck request"])
def test_without_an_outage_only_the_new_version_causes_a_rollback(fault: str) -> None:
    assert run(deploy_with_failure(fault, "Server-1", engine_outage=False))[1] == RollbackCause.REPLICA_DOWN
    assert run(deploy_with_failure(fault, "Server-3", engine_outage=False)) == ("done", None)
