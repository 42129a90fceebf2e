"""Projects that share a load balancer, and that leave it and come back."""

import asyncio
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import MISSING_IMAGE, advance_time

BACKGROUND: dict[str, Any] = {
    "process": {"worker": {"command": "work"}},
    "cron": {"sweep": {"schedule": "* * * * *", "command": "1"}},
}


async def send_up(world: ControlPlaneRig, project: str, name: str, service: dict[str, Any]) -> Any:
    body = {"services": {name: service}, "names": [name]}
    _, message = await world.admin_request("PUT", f"/lb/projects/{project}", body)
    await world.settle()
    return message


async def up(world: ControlPlaneRig, project: str, name: str = "web", **options: Any) -> Any:
    options = {"image": f"{project}:1", "host": project, "replicas": 1, **options}
    return await send_up(world, project, name, {"options": options})


async def down(world: ControlPlaneRig, project: str) -> None:
    status, message = await world.admin_request("DELETE", f"/lb/projects/{project}?services=web")
    assert (status, message["failures"]) == (200, [])
    await world.settle()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["", "kill"])
@pytest.mark.virtual_time
async def test_last_version_stays_down_while_new_code_is_uploaded(world: ControlPlaneRig, how: str) -> None:
    await world.start("")
    await up(world, "shop", **BACKGROUND)
    await down(world, "shop")
    runs = len(world.migrations)

    options = {"host": "shop", "replicas": 1, **BACKGROUND}
    service = {"options": options, "source": "build", "code": {"digest": "a" * 64}}
    result = await send_up(world, "shop", "web", service)
    assert result["uploads"] == ["web"], result
    if how:
        await world.restart(how)
    await advance_time(130)
    assert not world.running_images()
    assert len(world.migrations) == runs

    await up(world, "shop", image="shop:2", **BACKGROUND)
    await advance_time(130)
    assert {*world.running_images()["web"]} == {"shop:2"}
    assert [process["up"] for process in world.controllers["web"].pool.describe_processes()] == [1, 1]
    assert len(world.migrations) > runs


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_removed_service_belongs_to_its_project_until_forgotten(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", env=["KEY=secret"])
    await down(world, "shop")
    await world.restart("kill")

    assert "loadbalancer forget web" in await up(world, "blog")
    assert world.last_error_code is ErrorCode.SERVICE_IN_USE
    assert not world.running_images()

    assert (await world.admin_request("DELETE", "/lb/retired/web"))[0] == 200
    await up(world, "blog")
    assert world.running_images() == {"web": ["blog:1"]}


@pytest.mark.virtual_time
async def test_change_on_shared_server_must_name_its_service(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop", "shop")
    assert (await world.admin_request("POST", "/lb/resume"))[0] == 200
    await up(world, "blog", "blog")

    status, _ = await world.admin_request("POST", "/lb/deploy", {"image": "blog:2"})
    assert (status, world.last_error_code) == (400, ErrorCode.SERVICE_REQUIRED)
    assert (await world.admin_request("GET", "/lb/versions"))[0] == 200
    await world.call("POST", "/blog/deploy", {"image": "blog:2", "bake": 0})
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"], "blog": ["blog:2"]}


@pytest.mark.virtual_time
async def test_sample_service_does_not_return_with_a_changed_option(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop")
    await world.restart("stop", heartbeat_interval=3)
    await world.settle()
    assert world.running_images() == {"web": ["shop:1"]}


async def roll_back(world: ControlPlaneRig) -> None:
    await world.call("DELETE", "/web/deploy")
    await world.settle()


async def start_up(world: ControlPlaneRig, query: str = "", **options: Any) -> Any:
    """Send the request of `up` for the project `shop`, without waiting for its deployment."""
    service = {"options": {"image": "shop:1", "host": "shop", "replicas": 1, **options}}
    body = {"services": {"web": service}, "names": ["web"]}
    return (await world.admin_request("PUT", f"/lb/projects/shop{query}", body))[1]


@pytest.mark.wording
@pytest.mark.virtual_time
async def test_plan_says_what_a_rollback_will_not_undo(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop")

    assert not (await up(world, "shop", response_header="A: 1"))["plan"]["notes"]
    (note,) = (await up(world, "shop", response_header="A: 1", replicas=2))["plan"]["notes"]
    assert "`rollback` will not undo it" in note["message"]


@pytest.mark.virtual_time
async def test_plan_says_that_a_switch_doubles_the_replicas(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop")

    (note,) = (await start_up(world, "?check=true", image="shop:2", compress=True))["plan"]["notes"]

    assert note["code"] == "switches_replicas"


@pytest.mark.slow
@pytest.mark.wording
@pytest.mark.parametrize("is_done", [True, False])
@pytest.mark.parametrize("edit", [{"image": "shop:2"}, {"env": ["A=1"]}])
@pytest.mark.virtual_time
async def test_plan_names_a_rolled_back_version(
    world: ControlPlaneRig, edit: dict[str, Any], is_done: bool
) -> None:
    await world.start("")
    await up(world, "shop")
    assert not (await start_up(world, **edit))["plan"]["notes"]
    if is_done:
        await world.settle()
    await roll_back(world)

    (note,) = (await start_up(world, "?check=true", **edit))["plan"]["notes"]
    assert "rolled back in version 2" in note["message"]
    assert not (await start_up(world, "?check=true", image="shop:3"))["plan"]["notes"]
    assert not (await start_up(world, "?check=true", env=["A=2"]))["plan"]["notes"]
    assert note in (await start_up(world, "?check=true", command="unrelated", **edit))["plan"]["notes"]
    assert not (await start_up(world, "?check=true"))["plan"]["notes"]


@pytest.mark.virtual_time
async def test_code_does_not_count_as_rolled_back_with_a_setting(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, "shop")
    await up(world, "shop", env=["A=1"])
    await roll_back(world)
    await up(world, "shop", image="shop:2")
    assert not (await start_up(world, "?check=true"))["plan"]["notes"]


@pytest.mark.parametrize(("has_served", "target"), [(True, "shop:2"), (False, "shop:1")])
@pytest.mark.virtual_time
async def test_replaced_up_is_the_rollback_target_only_if_it_has_served(
    world: ControlPlaneRig, has_served: bool, target: str
) -> None:
    await world.start("")
    await up(world, "shop")
    first = await start_up(world, image="shop:2")
    if has_served:
        await world.settle()
    await up(world, "shop", image="shop:3")
    assert (await world.call("GET", f"/web/change?id={first['running']['web']}"))["stage"] == "failed"
    await roll_back(world)
    assert world.running_images() == {"web": [target]}


@pytest.mark.wording
@pytest.mark.parametrize("image", [MISSING_IMAGE, "bad:1"])
@pytest.mark.virtual_time
async def test_failed_first_up_says_how_to_free_its_host(world: ControlPlaneRig, image: str) -> None:
    await world.start("")
    for _ in range(2):
        failure = (await up(world, "shop", image=image))["failures"][-1]
        assert "requests for shop get" in failure
        assert "loadbalancer down web" in failure
    await down(world, "shop")
    assert not (await up(world, "blog", "blog", host="shop"))["failures"]


@pytest.mark.parametrize("images", [["shop:1", MISSING_IMAGE], [MISSING_IMAGE]])
@pytest.mark.virtual_time
async def test_status_advises_the_up_of_the_destination(world, images):
    await world.start("")
    await up(world, "shop")
    for image in images:
        await up(world, "shop.test", "web-test", image=image)

    _, status = await world.admin_request("GET", "/lb/status")
    assert "loadbalancer up --destination test" in status["problems"][0]["remedy"]


@pytest.mark.wording
@pytest.mark.virtual_time
async def test_failed_first_up_without_a_host_says_so_in_words(world: ControlPlaneRig) -> None:
    await world.start("")
    failure = (await up(world, "shop", image="bad:1", host=[]))["failures"][-1]
    assert "requests for any host get" in failure


@pytest.mark.virtual_time
async def test_each_service_gets_the_affinity_warning_once(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog", hash_on="cookie:reader"))
    for _ in range(2):
        await up(world, "shop", hash_on="cookie:buyer")
    blog, shop = world.logged(LogCode.AFFINITY_NOT_GUARANTEED)
    assert "cookie:reader" in blog["reason"]
    assert "cookie:buyer" in shop["reason"]


@pytest.mark.parametrize("how", ["stop", "reboot"])
@pytest.mark.virtual_time
async def test_only_up_retries_a_failed_up(world: ControlPlaneRig, how: str) -> None:
    await world.start("")
    await up(world, "shop")
    await up(world, "shop", image="bad:1")
    world.is_bad_image_fixed = True
    await world.restart(how)
    await world.settle()
    assert world.running_images() == {"web": ["shop:1"]}
    assert "was not applied" in await world.get_config_errors()

    await up(world, "shop", image="bad:1")
    assert world.running_images() == {"web": ["bad:1"]}


@pytest.mark.virtual_time
async def test_plan_says_that_a_minimum_prevents_sleep(world: ControlPlaneRig) -> None:
    await world.start("")
    for minimum in (1, 0):
        result = await up(world, "shop", target_concurrency=5, sleep_after=300, min_replicas=minimum)
        assert sum("sleep-after" in note["message"] for note in result["plan"]["notes"]) == minimum


@pytest.mark.parametrize("key", ["min_replicas", "sleep_after"])
@pytest.mark.virtual_time
async def test_autoscaling_key_without_autoscaling_only_causes_a_note(
    world: ControlPlaneRig, key: str
) -> None:
    await world.start("")
    options: dict[str, Any] = {key: 2}

    applied = await world.apply(service_table("blog", **options))
    deployed = await up(world, "shop", **options)

    assert world.running_images() == {"blog": ["blog:1"], "web": ["shop:1"]}
    for result in (applied, deployed):
        [note] = result["plan"]["notes"]
        assert key.replace("_", "-") in note["message"]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("how", ["stop", "kill", "reboot"])
@pytest.mark.virtual_time
async def test_restart_does_not_repeat_the_release_command_of_a_failed_first_up(
    world: ControlPlaneRig, how: str
) -> None:
    await world.start("")
    await up(world, "shop", image="bad:1", release_command="1")
    assert len(world.migrations) == 1

    await world.restart(how)
    await advance_time(600)
    assert len(world.migrations) == 1


async def add_cache_with_new_code(world: ControlPlaneRig, **options: Any) -> None:
    await world.start("")
    await up(world, "shop")
    services = {
        "web": {"options": {"image": "shop:2", "host": "shop", "replicas": 1, **options}},
        "cache": {"options": {"image": "cache:1", "host": "cache", "replicas": 1}},
    }
    await world.admin_request("PUT", "/lb/projects/shop", {"services": services, "names": [*services]})
    await world.settle()


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_rollback_removes_an_added_service_after_the_code_that_may_use_it(
    world: ControlPlaneRig,
) -> None:
    await add_cache_with_new_code(world)
    assert (await world.call("POST", "/web/rollback", {"scope": "project"}))["removed"] == ["cache"]

    for _ in range(200):
        running = world.running_images()
        assert running.get("cache") or "shop:2" not in running["web"]
        await advance_time(0.05)

    await world.settle()
    assert {name: images for name, images in world.running_images().items() if images} == {"web": ["shop:1"]}


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"depends_on": ["cache"]}, {"forward_auth": "service://cache/check"}])
@pytest.mark.virtual_time
async def test_rollback_keeps_an_added_service_that_the_configuration_names(
    world: ControlPlaneRig, options: dict[str, Any]
) -> None:
    await add_cache_with_new_code(world, **options)
    result = await world.call("POST", "/web/rollback", {"scope": "project"})
    await world.settle()

    assert (result["removed"], result["kept"]) == ([], ["cache"])
    assert world.running_images() == {"web": ["shop:1"], "cache": ["cache:1"]}
    assert not (await up(world, "blog", "blog"))["failures"]


@pytest.mark.parametrize(("workers", "state"), [(1, "rolled-back"), (0, "idle")])
@pytest.mark.virtual_time
async def test_first_version_is_baked_only_for_its_workers(
    world: ControlPlaneRig, workers: int, state: str
) -> None:
    await world.start("")
    options: dict[str, Any] = {"image": "shop:1", "host": "shop", "replicas": 1}
    options |= {"process": {"worker": {"command": "work", "replicas": workers}}}
    sending = asyncio.create_task(send_up(world, "shop", "web", {"options": options}))

    # A worker counts as healthy after 5 s. Without one, the version needs no deployment at all.
    await advance_time(7)
    engine = world.engines["web"]
    for container in list(engine.running.values()):
        engine.terminate(container, "exited with code 1")
    await sending

    assert (await world.call("GET", "/web/deploy"))["state"] == state


@pytest.mark.virtual_time
async def test_slow_first_upload_logs_no_outage(world: ControlPlaneRig) -> None:
    await world.start("")
    service = {"options": {"host": "shop"}, "source": "build", "code": {"digest": "a" * 64}}
    assert (await send_up(world, "shop", "web", service))["uploads"] == ["web"]

    await advance_time(30)
    assert (await world.call("GET", "/web/status"))["level"] == "bad"
    assert not world.logged(LogCode.SERVICE_DOWN)
