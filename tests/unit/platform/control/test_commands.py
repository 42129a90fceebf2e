"""Admin commands and their effect on the replicas."""

import signal
from typing import Any

import pytest

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.app.config_merger import STATE_SERVICE_NAME
from loadbalancer.fleet.autoscaler import RequestDemand
from loadbalancer.platform.state.deployment import RollbackCause
from loadbalancer.routing.ring import capacity
from tests.support.assertions import assert_mentions
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time


async def deploy(world: ControlPlaneRig, image: str, **request: Any) -> None:
    await world.call("POST", "/shop/deploy", {"image": image, "bake": 0, **request})
    await world.settle()


@pytest.mark.virtual_time
async def test_deployment_overrides_pre_deploy_timeout(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    await deploy(world, "shop:2", before="9", before_timeout=5)
    deployment = await world.call("GET", "/shop/deploy")
    assert deployment["cause"] == RollbackCause.PREPARATION_FAILED
    assert_mentions(deployment["reason"], "--before-timeout", "5 s")
    assert "--before-timeout" in deployment["problem"]["remedies"][0]["advice"]["text"]
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.virtual_time
async def test_rollback_uses_batch_of_last_deployment(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=4))
    await deploy(world, "shop:2")
    await deploy(world, "shop:3", batch=3)
    await world.call("DELETE", "/shop/deploy?version=1")
    most = 0
    for _ in range(500):
        await advance_time(0.01)
        most = max(
            most,
            sum(
                replica.successor_version is not None
                for replica in world.controllers["shop"].pool.replica_set.replicas
            ),
        )
    assert (most, world.running_images()) == (3, {"shop": ["shop:1"] * 4})


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_canary_has_requested_size(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=4))
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "canary": 50, "bake": 100})
    await advance_time(50)
    assert sorted(one.version for one in world.controllers["shop"].pool.snapshot.upstreams) == [1, 1, 2, 2]
    assert sorted(world.running_images()["shop"]) == ["shop:1"] * 4 + ["shop:2"] * 2, "two are in reserve"


@pytest.mark.virtual_time
async def test_named_replica_counts_once_in_removal(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", replicas=3))
    left = await world.call("DELETE", "/shop/rm", {"n": 2, "hostnames": ["shop-3"]})
    assert left["replicas"] == ["shop-1"]


@pytest.mark.virtual_time
async def test_rejects_add_beyond_ring_capacity(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", ring="classic"))
    status, message = await world.admin_request("POST", "/lb/add", {"n": capacity("classic")})
    assert (status, world.last_error_code) == (400, ErrorCode.CAPACITY_EXCEEDED)
    assert str(capacity("classic")) in message


@pytest.mark.virtual_time
async def test_only_global_options_need_restart(world: ControlPlaneRig) -> None:
    await world.start("replicas = 1")
    applied = await world.apply('replicas = 2\nvia = "edge"')
    assert (applied["changes"], applied["after_restart"]) == (["default: replicas"], ["via"])


@pytest.mark.virtual_time
async def test_fresh_start_accepts_empty_file(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    await world.restart("kill", "", fresh=True)
    assert [*world.running_images()] == ["default"]


@pytest.mark.virtual_time
async def test_fresh_standby_keeps_state_on_takeover(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    await deploy(world, "shop:2")
    await world.restart("takeover", fresh=True)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"]}


@pytest.mark.virtual_time
async def test_keeps_newest_good_versions(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    for number in range(2, 13):
        await deploy(world, f"shop:{number}")
    known = (await world.call("GET", "/shop/versions"))["versions"]
    assert [(version_info["version"], version_info["good"]) for version_info in known] == [
        (n, True) for n in range(12, 2, -1)
    ]


@pytest.mark.virtual_time
async def test_apply_resets_restart_backoff(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", image="bad"))
    await advance_time(120)
    (replica,) = world.controllers["shop"].pool.replica_set.replicas
    downs = replica.down_count
    await world.controllers["shop"].pool.replica_set.wait_until(
        lambda: replica.down_count > downs
    )  # A long pause begins.
    world.is_bad_image_fixed = True
    await world.apply(service_table("shop", image="bad", max_fail_count=4))
    await advance_time(2)
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_autoscaling_counts_standby_requests(world: ControlPlaneRig) -> None:
    await world.start("".join(service_table(name, target_concurrency=10) for name in ("shop", "blog")))
    world.lb.standby_demand["shop"] = RequestDemand(in_flight=30)
    await advance_time(10)
    assert world.running_images() == {"shop": ["shop:1"] * 3, "blog": ["blog:1"]}


@pytest.mark.virtual_time
async def test_last_good_config_omits_environment(world: ControlPlaneRig) -> None:
    await world.start('env = ["KEY=secret"]\nvia = "edge"\n' + service_table("shop", env=["KEY=secret"]))
    (copy,) = get_state_folder().glob("config-*.json")
    assert ("edge" in copy.read_text(), "secret" in copy.read_text()) == (True, False)


@pytest.mark.virtual_time
async def test_purged_service_leaves_no_state(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop") + service_table("blog", env=["KEY=secret"]))
    await world.apply(service_table("shop"))
    assert (await world.admin_request("DELETE", "/lb/retired/blog"))[0] == 200
    await world.restart("reboot")
    assert world.running_images() == {"shop": ["shop:1"]}, (
        "the file has not changed, so it brings nothing back"
    )
    world.file.write_text(service_table("shop"))
    world.lb.signal(signal.SIGHUP)
    await world.settle()
    assert "shop" in world.engines[STATE_SERVICE_NAME].saved_state
    assert not [name for name, engine in world.engines.items() if "secret" in engine.saved_state]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "request_line", "named"),
    [
        (service_table("shop") + service_table("blog"), "POST /lb/deploy", b"shop"),
        (service_table("shop") + service_table("blog"), "GET /add?n=1", b"shop"),
        (service_table("shop") + service_table("blog"), "GET /lb/health", None),
        (service_table("shop") + service_table("blog"), "GET /add?n=0", None),
        (service_table("shop") + service_table("blog"), "POST /lb/services/shop/deploy", None),
        (service_table("shop") + service_table("blog"), "POST /lb/certificates/retry", None),
        ("replicas = 1\n" + service_table("shop"), "POST /lb/deploy", None),
        (service_table("shop"), "POST /lb/deploy", None),
    ],
)
@pytest.mark.virtual_time
async def test_response_names_implicitly_chosen_service(
    world: ControlPlaneRig, text: str, request_line: str, named: bytes | None
) -> None:
    await world.start(text)
    sent: list[Any] = []
    method, path = request_line.split()
    await world.send(method, path, None, sent)
    assert dict(sent[0]["headers"]).get(b"x-service") == named
