"""What `/lb/status`, `/lb/usage` and `/lb/versions` report, on a whole control plane in virtual time."""

import asyncio
from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock

import pytest
from rich.console import Console

from loadbalancer.backends.process.output_buffer import OutputBuffer
from loadbalancer.cli.follow.status_render import render_status
from loadbalancer.fleet import resource_usage
from loadbalancer.fleet.health.probe.prober import HeartbeatMiss
from loadbalancer.fleet.model.backend import ResourceReading
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.status.monitor import NO_OUTPUT
from tests.support.control.external_servers import A, B, simulate_network, table
from tests.support.control.process_types import JOBS, SHOP, start
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time

CRON = '[service.shop.cron.nightly]\nschedule = "0 3 * * *"\ncommand = "1"\n'


def stub_resources(world: ControlPlaneRig, delay: float = 0.0) -> list[float]:
    """Make each instance use 64 MiB and half a core. Return the list of the times of all readings."""
    times: list[float] = []

    async def read(instances: Sequence[Instance]) -> dict[Instance, ResourceReading]:
        await asyncio.sleep(delay)
        times.append(now := asyncio.get_running_loop().time())
        return dict.fromkeys(instances, ResourceReading(now, 64 << 20, now / 2))

    world.lb.backends["shop"].read_resources = read  # type: ignore[method-assign]
    return times


async def get_usage(world: ControlPlaneRig) -> Any:
    return (await world.call("GET", "/shop/usage"))["replicas"]


@pytest.mark.virtual_time
async def test_usage_is_measured_only_on_request(world: ControlPlaneRig) -> None:
    await start(world, SHOP)
    times = stub_resources(world)
    await world.call("GET", "/shop/status")
    await advance_time(20)
    assert times == []
    half = {"memory_bytes": 64 << 20, "cpu_percent": 50.0}
    expected = dict.fromkeys(("shop-1", "shop-worker-1", "shop-worker-2"), half)
    assert [*await asyncio.gather(get_usage(world), get_usage(world))] == [expected] * 2
    assert (await get_usage(world), len(times)) == (expected, 2)
    await advance_time(2)
    assert (await get_usage(world), len(times)) == (expected, 3)
    await advance_time(20)
    assert len(times) == 3


@pytest.mark.virtual_time
async def test_slow_measurement_serves_the_next_request(world: ControlPlaneRig) -> None:
    await start(world, service_table("shop"))
    times = stub_resources(world, delay=2 * resource_usage.MAX_WAIT_SECONDS + 1)
    assert [await get_usage(world), await get_usage(world), times] == [{}, {}, []]
    await advance_time(5)
    assert (await get_usage(world))["shop-1"]["cpu_percent"] == 50.0


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_status_shows_workers_cron_commit_and_usage(world: ControlPlaneRig) -> None:
    await start(world, JOBS + CRON)
    await world.call("POST", "/shop/deploy", {"commit": "0123456789abcdef-dirty", "bake": 0})
    await world.settle()
    await world.call("POST", "/shop/cron/nightly/run")
    await advance_time(5)
    stub_resources(world)
    paths = {"fleet": "replicas", "deployment": "deploy", "scaling": "scaling", "status": "status"}
    state: Any = {key: await world.call("GET", f"/shop/{path}") for key, path in paths.items()}
    (service,) = state["status"]["services"]
    assert (service["served_by"], service["has_web"]) == ("nothing", False)
    console = Console(width=80)
    with console.capture() as capture:
        console.print(render_status(state | {"usage": await get_usage(world)}, {}))
    rows = {words[0]: words for line in capture.get().splitlines() if (words := line.split())}
    assert rows["shop-worker-1"][-2:] == ["64M", "50%"]
    assert {"succeeded", "03:00"} <= {*rows["nightly"]}
    assert "01234567-dirty" in rows["Commit:"]


@pytest.mark.virtual_time
async def test_outage_shows_only_output_since_it_began(world: ControlPlaneRig) -> None:
    await start(world, service_table("shop"))
    (replica,) = world.controllers["shop"].pool.replica_set.replicas
    output, instance = OutputBuffer(), replica.instance
    assert instance is not None
    instance.attach(InstanceInspector(output.read, recent_output=output.select_recent))
    output.append("settings loaded")
    await advance_time(90)
    world.engines["shop"].exchange = AsyncMock(return_value=500)  # type: ignore[method-assign]

    async def fail_for(seconds: int) -> str:
        for _ in range(seconds):
            assert [await world.request("shop", seconds=0) for _ in range(2)] == [500, 500]
            await advance_time(1)
        monitor = world.controllers["shop"].sampler.monitor
        return (await monitor.diagnose_with_output()).output

    assert await fail_for(3) == NO_OUTPUT
    output.append("the database is gone")
    assert await fail_for(70) == "the database is gone"
    assert [line async for lines in instance.exit_output(10, False) for line in lines] == []


@pytest.mark.virtual_time
async def test_version_is_compared_with_the_one_it_was_built_on(world: ControlPlaneRig) -> None:
    await start(world, service_table("shop"))
    for method, body in (("POST", {"env": {"BAD": "1"}}), ("DELETE", None), ("POST", {"env": {"GOOD": "1"}})):
        await world.call(method, "/shop/deploy", body and {**body, "bake": 0})
        await world.settle()
    await world.restart("kill")
    versions = (await world.call("GET", "/shop/versions"))["versions"]
    assert [(one["version"], one["compared_with"]) for one in versions] == [(3, 1), (2, 1), (1, None)]
    (change,) = versions[0]["changes"]
    assert ("GOOD" in change, "BAD" in change) == (True, False)
    stored = world.controllers["shop"].service.desired.model_dump_json(exclude_defaults=True)
    assert stored.count("based_on") == 1


async def show_status(world: ControlPlaneRig) -> str:
    """Return what `status` shows on a terminal, as one line."""
    paths = {"fleet": "replicas", "deployment": "deploy", "scaling": "scaling", "status": "status"}
    state: Any = {key: await world.call("GET", f"/shop/{path}") for key, path in paths.items()}
    console = Console(width=1000)
    with console.capture() as capture:
        console.print(render_status(state, {}))
    return " ".join(capture.get().split())


@pytest.mark.parametrize("command", ["apply", "deploy"])
@pytest.mark.virtual_time
async def test_status_tells_a_failed_deployment_once(world: ControlPlaneRig, command: str) -> None:
    await start(world, service_table("shop"))
    if command == "apply":
        await world.apply(service_table("shop", image="bad"))
    else:
        await world.call("POST", "/shop/deploy", {"image": "bad", "bake": 0})
    await world.settle()

    (failed,) = (await world.call("GET", "/shop/versions"))["deployments"]
    text = await show_status(world)
    assert text.count(failed["reason"]) == 1
    assert "buffering" not in text
    assert (await world.call("GET", "/shop/status"))["level"] != "bad", "the earlier version serves"


@pytest.mark.virtual_time
async def test_rollback_ends_the_notice_of_a_failed_deployment(world: ControlPlaneRig) -> None:
    async def list_failures() -> list[int | None]:
        await world.settle()
        problems = (await world.call("GET", "/shop/status"))["problems"]
        return [problem["deployment"] for problem in problems]

    await start(world, service_table("shop"))
    await world.apply(service_table("shop", image="shop:2"))
    assert await list_failures() == []

    await world.apply(service_table("shop", image="bad"))
    (first,) = await list_failures()

    await world.call("POST", "/shop/deploy", {"version": 1})
    assert await list_failures() == []

    await world.apply(service_table("shop", image="bad", env=["TRY=2"]))
    (second,) = await list_failures()
    assert second not in (None, first)


async def read_screen(world):
    """Return the report of `/lb/status`, and the first two words of each line that `status` shows."""
    status, pool = await world.call("GET", "/shop/status"), await world.call("GET", "/shop/replicas")
    console = Console(width=200)
    with console.capture() as screen:
        console.print(
            render_status({"status": status, "fleet": pool, "deployment": None, "scaling": None}, {})
        )
    return status, [line.split()[:2] for line in screen.get().splitlines()]


@pytest.mark.virtual_time
async def test_dead_external_server_is_shown_as_down(world):
    with simulate_network(world) as network:
        await world.start(table(A, B))
        await world.settle()
        network.up.remove(B)
        await advance_time(15)

        _, lines = await read_screen(world)
        assert ["shop-1", "up"] in lines
        assert ["shop-2", "down"] in lines


@pytest.mark.virtual_time
async def test_servers_that_fail_open_keeps_are_a_problem(world):
    miss = HeartbeatMiss(Reason("the heartbeat returned 500", ReasonCode.HEALTH_CHECK_BAD_STATUS))
    with simulate_network(world) as network:
        await world.start(table(A, B) + "fail-open = true")
        await world.settle()
        network.failure = miss
        await advance_time(15)

        status, lines = await read_screen(world)
        assert status["services"][0]["state"] == "impaired"
        assert ["shop-1", "unhealthy"] in lines

        network.failure = None
        await advance_time(5)
        status, _ = await read_screen(world)
        assert status["services"][0]["state"] == "serving"


@pytest.mark.virtual_time
async def test_retries_and_hedges_are_shown(world):
    await start(world, service_table("shop"))
    sampler = world.controllers["shop"].sampler
    sampler._metrics.counters.retries.update(hedge=7, refused=2)
    await advance_time(0.37)
    sampler.sample()

    _, lines = await read_screen(world)
    assert ["Retries:", "2"] in lines
    assert ["Hedges:", "7"] in lines
