"""The pre-deploy command (`--before`), in virtual time."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.errors import BackendError, ConflictError
from loadbalancer.fleet.model.inspector import InstanceInspector, Lines
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.fleet.rules.reason_codes import Reason
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.service.core import Service
from loadbalancer.platform.state.deployment import RollbackCause
from tests.support.assertions import raises_code
from tests.support.fleet.deployments import get_stage, get_versions, start_rollback, wait_for_stage
from tests.support.fleet.fakes import (
    FakeBackend,
    advance_time,
    make_service,
    now,
    running_service,
    wait_until,
)

MIGRATE = DeploymentRequest(env={"A": "2"}, bake=0.0, before="manage.py migrate")

SUCCESS = describe_exit(0)


class PreDeployBackend(FakeBackend):
    """Has commands that take a while, and notes them."""

    def __init__(self, seconds: float = 10.0, how: str = SUCCESS) -> None:
        super().__init__()
        self.seconds, self.how = seconds, how
        self.commands: list[tuple[str, dict[str, str], int]] = []
        """The command, its environment, and the number of containers that ran when it began."""
        self.interrupted = 0

    async def start(self, instance: Instance) -> None:
        if not instance.identity.is_job:
            await super().start(instance)
            return
        spec = instance.version.spec
        self.commands.append((spec.command, dict(spec.env), len(self.engine.running)))
        instance.attach(InstanceInspector(fake_output))
        asyncio.get_running_loop().call_later(self.seconds, instance.mark_exited, self.how)

    async def stop(self, instance: Instance, grace: float) -> None:
        if not instance.identity.is_job:
            await super().stop(instance, grace)
            return
        self.interrupted += not instance.exited.done()
        instance.mark_exited("stopped")


async def fake_output(_tail: int, _follow: bool) -> AsyncIterator[Lines]:
    yield ["applying 0002", "table is locked"]


def get_pre_deploy_state(service: Service) -> tuple[str, list[str]]:
    command = service.deployer.describe().as_dict()["before"]
    return command["state"], command["output"]


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_runs_once_before_replacing_replicas() -> None:
    backend = PreDeployBackend()
    async with running_service(backend, replicas=3, spec=ServiceSpec(command="serve")) as (service, _):
        assert "before" not in service.deployer.describe().as_dict()
        assert (await service.deployer.deploy(MIGRATE)).state == "replacing", (
            "the response does not wait for it"
        )
        assert get_pre_deploy_state(service)[0] == "running"
        await advance_time(9)
        assert get_pre_deploy_state(service) == ("running", ["applying 0002", "table is locked"])
        await service.pool.add(1)
        assert get_versions(service.pool) == [1] * 4
        with pytest.raises(ConflictError):
            await service.deployer.deploy(MIGRATE)
        await wait_for_stage(service, "done")
        assert backend.commands == [("manage.py migrate", {"A": "2"}, 3)]
        assert get_pre_deploy_state(service) == ("done", ["applying 0002", "table is locked"])
        assert {container.version.spec.command for container in backend.engine.running.values()} == {"serve"}
        await start_rollback(service)
        await wait_for_stage(service, "rolled-back")
        assert len(backend.commands) == 1, "the way back has no migration"


@pytest.mark.parametrize(
    ("seconds", "how", "value"),
    [(0.0, describe_exit(37), "37"), (10.0, describe_exit(37), "37"), (99.0, SUCCESS, "50 s")],
    ids=["fails at once", "fails later", "times out"],
)
@pytest.mark.virtual_time
async def test_failure_replaces_nothing(seconds: float, how: str, value: str) -> None:
    backend = PreDeployBackend(seconds, how)
    async with running_service(backend, replicas=2) as (service, _):
        replicas = {*backend.engine.running}
        await service.deployer.deploy(MIGRATE.model_copy(update={"before_timeout": 50.0}))
        await wait_for_stage(service, "rolled-back")
        deployment = service.deployer.describe()
        assert deployment.cause == RollbackCause.PREPARATION_FAILED
        reason = Reason.from_source(deployment.reason or "")
        assert "--before" in reason.summary
        assert value in reason.summary
        assert ("--before-timeout" in reason.summary) == (how is SUCCESS)
        assert reason.output == "applying 0002 | table is locked"
        assert get_pre_deploy_state(service) == ("failed", ["applying 0002", "table is locked"])
        assert {*backend.engine.running} == replicas
        assert len(backend.started) == 2


@pytest.mark.parametrize("end", ["rollback", "shutdown"])
@pytest.mark.virtual_time
async def test_stops_on_rollback_or_shutdown(end: str) -> None:
    backend = PreDeployBackend()
    async with running_service(backend, replicas=1) as (service, _):
        await service.deployer.deploy(MIGRATE)
        await advance_time(1)
        if end == "rollback":
            await start_rollback(service)
            await wait_for_stage(service, "rolled-back", within=1)
    assert backend.interrupted == 1
    assert len(backend.started) == 1


@pytest.mark.virtual_time
async def test_crash_during_command_keeps_replicas() -> None:
    backend = PreDeployBackend()
    service, _ = make_service(backend, replicas=2)
    await service.open()
    await wait_until(lambda: len(service.pool.snapshot.upstreams) == 2, within=5)
    await service.deployer.deploy(MIGRATE)
    await advance_time(1)
    backend.kill()
    successor = PreDeployBackend()
    successor.engine = backend.engine
    later, _ = make_service(successor, replicas=2, before="manage.py migrate")
    await later.open()
    await wait_until(lambda: len(later.pool.snapshot.upstreams) == 2, within=5)
    assert (get_stage(later), get_versions(later.pool)) == ("rolled-back", [1, 1])
    assert later.deployer.describe().cause == RollbackCause.SHUTDOWN
    assert successor.commands == [], "the replicas that were found serve already"
    await later.close()


@pytest.mark.virtual_time
async def test_runs_once_before_first_replicas() -> None:
    backend = PreDeployBackend(seconds=5.0)
    service, _ = make_service(backend, replicas=3, before="manage.py migrate")
    started_at = now()
    await service.open()
    await wait_until(lambda: len(service.pool.snapshot.upstreams) == 3, within=5)
    assert [one[2] for one in backend.commands] == [0]
    assert min(at for at, _ in backend.started) >= started_at + 5
    await service.close()


@pytest.mark.virtual_time
async def test_failure_prevents_first_replicas() -> None:
    backend = PreDeployBackend(how=describe_exit(37))
    service, _ = make_service(backend, replicas=3, before="manage.py migrate")
    with raises_code(BackendError, ErrorCode.PRE_DEPLOY_FAILED, "--before", "37", "table is locked"):
        await service.open()
    assert backend.started == []
    await service.close()
