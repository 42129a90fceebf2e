"""Process types and `update-order`, on a whole control plane in virtual time."""

import asyncio

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.fleet.rules.exit_reasons import describe_exit
from loadbalancer.platform.state.deployment import RollbackCause
from tests.support.control.process_types import JOBS, SHOP, process_table, running, start, watch_overlap
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.virtual_time
async def test_workers_run_with_overrides_and_stay_out_of_the_contract(world: ControlPlaneRig) -> None:
    table = process_table("worker", replicas=2, env=["B=3"], memory="64m")
    await world.start(service_table("shop", env=["A=1", "B=2"]) + table)
    assert [kind["up"] for kind in (await world.call("GET", "/shop/processes"))["processes"]] == [1, 0]
    await advance_time(4)
    assert [kind["up"] for kind in (await world.call("GET", "/shop/processes"))["processes"]] == [1, 2]
    spec = world.lb.backends["shop"].container("shop-worker-2").version.spec
    assert (spec.command, dict(spec.env), spec.memory) == ("run worker", {"A": "1", "B": "3"}, 64 << 20)
    assert await world.call("GET", "/shop/rep") == {"N": 1, "replicas": ["shop-1"]}
    assert [one.hostname for one in world.controllers["shop"].pool.snapshot.upstreams] == ["shop-1"]
    named = {"n": 1, "hostnames": ["shop-worker-1"]}
    for method, path, code in ("DELETE", "rm", "unknown_replica"), ("POST", "add", "hostname_in_use"):
        status, _ = await world.admin_request(method, f"/lb/services/shop/{path}", named)
        assert (status, world.last_error_code) == (400, ErrorCode(code))
    await world.call("DELETE", "/shop/rm", {"n": 1})
    assert running(world) == {("worker", 1): 2}


@pytest.mark.virtual_time
async def test_one_deployment_adds_changes_and_removes_types(world: ControlPlaneRig) -> None:
    await start(world, SHOP + process_table("old"))
    changed = (
        service_table("shop") + process_table("worker", replicas=2, command="other") + process_table("new")
    )
    assert (await world.apply(changed))["failures"] == []
    await world.settle()
    assert running(world) == {("web", 2): 1, ("worker", 2): 2, ("new", 2): 1}
    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    assert running(world) == {("web", 1): 1, ("worker", 1): 2, ("old", 1): 1}


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["worker", "added"])
@pytest.mark.virtual_time
async def test_failing_worker_rolls_the_whole_version_back(world: ControlPlaneRig, name: str) -> None:
    await start(world, SHOP)
    tables = {
        "worker": process_table("worker", replicas=2),
        name: process_table(name, command="crash", replicas=2),
    }
    await world.apply(service_table("shop", image="shop:2") + "".join(tables.values()))
    await world.settle()
    state = await world.call("GET", "/shop/deploy")
    assert state["state"] == "rolled-back"
    assert state["cause"] in (RollbackCause.START_FAILED, RollbackCause.REPLICA_DOWN)
    assert f"shop-{name}-" in state["reason"]
    assert running(world) == {("web", 1): 1, ("worker", 1): 2}


@pytest.mark.virtual_time
async def test_crashing_worker_backs_off_and_shows_in_the_status(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop") + process_table("worker", command="crash"))
    await advance_time(120)
    (worker,) = (await world.call("GET", "/shop/processes"))["processes"][1]["replicas"]
    assert 4 < worker["restarts"] < 15
    report = await world.call("GET", "/shop/status")
    assert report["services"][0]["state"] == "impaired"
    assert "shop-worker-1" in report["problems"][0]["trouble"]
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_health_command_gates_the_start_and_replaces_a_sick_worker(world: ControlPlaneRig) -> None:
    world.unhealthy.add("shop-worker-1")
    await world.start(service_table("shop") + process_table("worker", health_command="check"))

    async def describe() -> tuple[str, int]:
        (worker,) = (await world.call("GET", "/shop/processes"))["processes"][1]["replicas"]
        return worker["state"], worker["restarts"]

    await advance_time(20)
    assert await describe() == ("starting", 0)
    world.unhealthy.clear()
    await advance_time(2)
    assert await describe() == ("up", 0)
    world.unhealthy.add("shop-worker-1")
    await advance_time(25)
    assert await describe() == ("up", 0)
    await advance_time(10)
    assert await describe() == ("starting", 1)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stop", "kill", "reboot", "takeover"])
@pytest.mark.virtual_time
async def test_scale_and_deployment_survive_a_restart(world: ControlPlaneRig, how: str) -> None:
    await start(world, service_table("shop") + process_table("worker", env=["SECRET=1"]))
    await world.call("POST", "/shop/processes/worker/scale", {"replicas": 3})
    before = {*world.engines["shop"].running}
    await world.restart(how)
    await world.settle()
    assert running(world) == {("web", 1): 1, ("worker", 1): 3}
    assert ({*world.engines["shop"].running} == before) is (how in ("kill", "takeover"))
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await advance_time(18)
    await world.restart(how)
    await world.settle()
    assert running(world) == {("web", 2): 1, ("worker", 2): 3}
    assert world.lb.backends["shop"].container("shop-worker-3").version.spec.env == (("SECRET", "1"),)


@pytest.mark.virtual_time
async def test_configured_count_scales_without_a_new_version(world: ControlPlaneRig) -> None:
    await start(world, SHOP)
    await world.apply(service_table("shop") + process_table("worker", replicas=4))
    await world.settle()
    assert running(world) == {("web", 1): 1, ("worker", 1): 4}
    for name, count, code in ("nosuch", 1, "unknown_process_type"), ("worker", 101, "capacity_exceeded"):
        path = f"/lb/services/shop/processes/{name}/scale"
        status, _ = await world.admin_request("POST", path, {"replicas": count})
        assert (status, world.last_error_code) == (400, ErrorCode(code))
    await world.call("POST", "/shop/processes/worker/scale", {"replicas": 1})
    old = world.lb.backends["shop"].container("shop-worker-1")
    await world.call("POST", "/shop/replicas/shop-worker-1/restart")
    await world.settle()
    assert running(world) == {("web", 1): 1, ("worker", 1): 1}
    assert world.lb.backends["shop"].container("shop-worker-1") is not old


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_web_process_comes_and_goes_with_a_version(world: ControlPlaneRig) -> None:
    await start(world, JOBS)
    assert running(world) == {("worker", 1): 1}
    assert await world.request("shop") == 404
    assert (await world.call("GET", "/shop/status"))["level"] == "good"
    assert (await world.admin_request("GET", "/lb/health"))[0] == 200
    status, _ = await world.admin_request("POST", "/lb/services/shop/add", {"n": 1})
    assert (status, world.last_error_code) == (400, ErrorCode.UNKNOWN_PROCESS_TYPE)
    await world.apply(service_table("shop", replicas=2) + process_table("worker"))
    await world.settle()
    assert running(world) == {("web", 2): 2, ("worker", 2): 1}
    assert await world.request("shop") == "shop"
    await world.call("DELETE", "/shop/deploy?consent=web_process")
    await world.settle()
    assert running(world) == {("worker", 1): 1}
    await world.call("DELETE", "/shop/deploy?version=2")
    await world.settle()
    assert running(world) == {("web", 2): 2, ("worker", 2): 1}


@pytest.mark.virtual_time
async def test_apply_reports_a_new_service_whose_worker_fails(world: ControlPlaneRig) -> None:
    await start(world, service_table("other"))
    result = await world.apply(
        service_table("other") + service_table("shop") + process_table("a", command="crash")
    )
    assert "shop-a-1" in str(result["failures"])


@pytest.mark.parametrize(("image", "version"), [("shop:2", 2), ("bad", 1)])
@pytest.mark.virtual_time
async def test_stop_first_never_overlaps_and_queues_requests(
    world: ControlPlaneRig, image: str, version: int
) -> None:
    await start(world, service_table("shop", update_order="stop-first", queue_timeout=0.01))
    peaks: list[int] = []
    watch_overlap(world, "web", peaks)
    await world.call("POST", "/shop/deploy", {"image": image})
    requests = []
    for _ in range(60):
        requests.append(asyncio.ensure_future(world.request("shop")))
        await advance_time(0.05)
    assert {*await asyncio.gather(*requests)} == {"shop"}
    await world.settle()
    await world.call("POST", "/shop/replicas/shop-1/restart")
    assert running(world) == {("web", version): 1}
    assert len(peaks) >= 2
    assert {*peaks} == {1}


@pytest.mark.virtual_time
async def test_stop_first_replica_waits_for_one_that_is_leaving(world: ControlPlaneRig) -> None:
    await start(world, service_table("shop", update_order="stop-first"))
    peaks: list[int] = []
    watch_overlap(world, "web", peaks)
    slow = asyncio.ensure_future(world.request("shop", seconds=5))
    await advance_time(1)
    removal = asyncio.ensure_future(world.call("DELETE", "/shop/rm", {"n": 1}))
    await advance_time(1)
    await asyncio.gather(world.call("POST", "/shop/add", {"n": 1}), removal, slow)
    assert peaks == [1]


@pytest.mark.virtual_time
async def test_stop_first_worker_never_overlaps(world: ControlPlaneRig) -> None:
    await start(world, service_table("shop") + process_table("beat", update_order="stop-first"))
    peaks: list[int] = []
    watch_overlap(world, "beat", peaks)
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await advance_time(8)
    await world.restart("kill")
    await world.settle()
    assert running(world) == {("web", 2): 1, ("beat", 2): 1}
    world.engines["shop"].terminate(world.lb.backends["shop"].container("shop-beat-1"), describe_exit(1))
    await world.apply(
        service_table("shop") + process_table("beat", update_order="stop-first", command="crash")
    )
    await world.settle()
    assert running(world) == {("web", 2): 1, ("beat", 2): 1}
    assert max(peaks) == 1
