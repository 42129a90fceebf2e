"""A Compose service's `healthcheck` never makes a site less available than plain Compose does."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from analysis.product_simulation.engine import SimulatedContainer
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.container_templates import make_inspect_data
from tests.support.control.rig import ControlPlaneRig, ServiceBackend
from tests.support.fleet.fakes import advance_time, now, wait_until

START_TIMEOUT = 60
FAILURE = Reason("its healthcheck fails", ReasonCode.UNHEALTHY, "no mail server")

pytestmark = pytest.mark.slow
both_orders = pytest.mark.parametrize("order", ["start-first", "stop-first"])


class Healthcheck:
    """The check of all containers. A test replaces `passes`."""

    def __init__(self) -> None:
        self.passes: Callable[[Instance], bool] = lambda instance: True

    async def run(self, instance: Instance) -> str:
        await asyncio.sleep(0.1)
        return "" if self.passes(instance) else FAILURE


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch) -> Healthcheck:
    healthcheck = Healthcheck()
    watch = ServiceBackend._watch

    def watch_with_check(backend: ServiceBackend, instance: Instance, container: SimulatedContainer) -> None:
        watch(backend, instance, container)
        instance.attach(
            InstanceInspector(instance.output, run_healthcheck=partial(healthcheck.run, instance))
        )

    monkeypatch.setattr(ServiceBackend, "_watch", watch_with_check)
    return healthcheck


def build_options(build: int, order: str = "start-first", command: str = "check") -> dict[str, Any]:
    template = make_inspect_data(build=build, Healthcheck={"Test": ["CMD", command]})
    return {
        "container-template": template,
        "replicas": 1,
        "update-order": order,
        "start-timeout": START_TIMEOUT,
    }


async def begin_up(world: ControlPlaneRig, options: dict[str, Any]) -> None:
    body = {"file": "compose.yaml", "services": {"web": {"options": options}}}
    status, result = await world.admin_request("PUT", "/lb/projects/shop", body)
    assert status < 300, result


async def up(world: ControlPlaneRig, options: dict[str, Any]) -> None:
    await begin_up(world, options)
    await world.settle()


async def start(world: ControlPlaneRig, options: dict[str, Any]) -> None:
    await world.start("", backend="docker")
    await up(world, options)


def list_versions_in_rotation(world: ControlPlaneRig) -> list[int]:
    return [upstream.version for upstream in world.controllers["web"].pool.snapshot.upstreams]


def get_serving_instance(world: ControlPlaneRig) -> Instance:
    instance = world.controllers["web"].pool.replica_set.members()[0].serving_instance
    assert instance is not None
    return instance


@both_orders
@pytest.mark.virtual_time
async def test_a_broken_check_holds_nothing_back(
    world: ControlPlaneRig, check: Healthcheck, order: str
) -> None:
    check.passes = lambda instance: False
    started_at = now()
    await start(world, build_options(1, order))
    assert list_versions_in_rotation(world) == [1]

    await up(world, build_options(2, order))
    assert list_versions_in_rotation(world) == [2]
    assert now() - started_at < START_TIMEOUT


@pytest.mark.virtual_time
async def test_an_edited_check_has_nothing_to_be_compared_with(
    world: ControlPlaneRig, check: Healthcheck
) -> None:
    check.passes = lambda instance: instance.version.number == 1
    await start(world, build_options(1))

    await up(world, build_options(2, command="curl"))
    assert list_versions_in_rotation(world) == [2]


@both_orders
@pytest.mark.virtual_time
async def test_a_version_that_breaks_the_check_is_rolled_back_while_the_site_serves(
    world: ControlPlaneRig, check: Healthcheck, order: str
) -> None:
    check.passes = lambda instance: instance.version.number == 1
    await start(world, build_options(1, order))

    await begin_up(world, build_options(2, order))
    await advance_time(START_TIMEOUT / 2)
    assert list_versions_in_rotation(world) == [1 if order == "start-first" else 2]
    assert world.controllers["web"].service.deployer.is_running

    await world.settle()
    assert list_versions_in_rotation(world) == [1]
    assert "no mail server" in (await world.call("GET", "/web/deploy"))["reason"]


@both_orders
@pytest.mark.virtual_time
async def test_a_check_may_call_the_service_by_name(
    world: ControlPlaneRig, check: Healthcheck, order: str
) -> None:
    check.passes = lambda instance: bool(list_versions_in_rotation(world))
    await start(world, build_options(1, order))

    await up(world, build_options(2, order))
    assert list_versions_in_rotation(world) == [2]


@pytest.mark.virtual_time
async def test_an_outage_that_reaches_the_old_version_does_not_fail_the_new_one(
    world: ControlPlaneRig, check: Healthcheck
) -> None:
    check.passes = lambda instance: instance.version.number == 1
    await start(world, build_options(1))
    await begin_up(world, build_options(2))
    await advance_time(10)

    get_serving_instance(world).record_healthcheck(FAILURE)
    await world.settle()
    assert list_versions_in_rotation(world) == [2]


@pytest.mark.virtual_time
async def test_a_worker_is_compared_with_its_predecessor_too(
    world: ControlPlaneRig, check: Healthcheck
) -> None:
    def build_with_worker(build: int) -> dict[str, Any]:
        options = build_options(build)
        return options | {"process": {"celery": {"container-template": options["container-template"]}}}

    check.passes = lambda instance: not (instance.identity.is_worker and instance.version.number == 2)
    await start(world, build_with_worker(1))

    await up(world, build_with_worker(2))
    assert {one.version.number for one in world.engines["web"].running.values()} == {1}


@pytest.mark.virtual_time
async def test_an_added_replica_warms_up_while_another_one_passes(
    world: ControlPlaneRig, check: Healthcheck
) -> None:
    await start(world, build_options(1))
    get_serving_instance(world).record_healthcheck("")
    check.passes = lambda instance: False

    await begin_up(world, build_options(1) | {"replicas": 2})
    await advance_time(START_TIMEOUT / 2)
    assert list_versions_in_rotation(world) == [1]

    # The check only delays it.
    await wait_until(lambda: list_versions_in_rotation(world) == [1, 1], within=START_TIMEOUT)


@pytest.mark.virtual_time
async def test_a_restart_does_not_wait(world: ControlPlaneRig, check: Healthcheck) -> None:
    await start(world, build_options(1) | {"replicas": 2})
    await up(world, build_options(2) | {"replicas": 2})
    check.passes = lambda instance: False

    engine = world.engines["web"]
    engine.terminate(engine.containers[get_serving_instance(world).id], "killed by SIGKILL")
    await world.settle()
    assert list_versions_in_rotation(world) == [2, 2]


@pytest.mark.virtual_time
async def test_a_failing_check_is_only_reported(world: ControlPlaneRig, check: Healthcheck) -> None:
    async def read_health() -> list[int]:
        return [(await world.admin_request("GET", f"/lb/health{query}"))[0] for query in ("", "?strict")]

    await start(world, build_options(1))
    instance = get_serving_instance(world)
    assert instance.probe_spec.has_connect_heartbeat
    assert await read_health() == [200, 200]

    instance.record_healthcheck(FAILURE)
    await advance_time(10 * START_TIMEOUT)
    assert get_serving_instance(world) is instance
    assert list_versions_in_rotation(world) == [1]
    assert not instance.probe_spec.has_connect_heartbeat, "only a request shows whether it is hung"

    _, status = await world.admin_request("GET", "/lb/status")
    assert [row["state"] for row in status["services"]] == ["impaired"]
    assert [problem["output"] for problem in status["problems"]] == [FAILURE.output]
    assert await read_health() == [200, 503]

    instance.record_healthcheck("")
    assert await read_health() == [200, 200]
