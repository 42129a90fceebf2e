"""`apply`, SIGHUP and restarts, as users see them by HTTP."""

import asyncio
import signal
import tomllib
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.errors import BackendError
from loadbalancer.routing.ring import preset_of
from tests.support.assertions import assert_mentions, raises_code
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time, now

SHOP, BLOG = service_table("shop"), service_table("blog")

every_restart = pytest.mark.parametrize("how", ["stop", "kill", "reboot", "takeover"])


# -- what was applied stays --------------------------------------------------------------------------


@pytest.mark.slow
@every_restart
@pytest.mark.virtual_time
async def test_applied_config_persists_until_file_changes(world: ControlPlaneRig, how: str) -> None:
    await world.start(SHOP + BLOG)
    applied = await world.apply(service_table("shop", image="shop:2") + service_table("cart"))
    assert (applied["changes"], applied["failures"]) == (["shop: image", "blog: goes", "cart: comes"], [])
    await world.settle()
    await world.restart(how)
    world.lb.signal(signal.SIGHUP)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"], "cart": ["cart:1"]}
    assert [await world.request(host) for host in ("shop", "blog", "cart")] == ["shop", 404, "cart"]
    assert "serve --fresh" in world.logged(LogCode.APPLIED_CONFIG_RESTORED)[0]["remedy"]
    await world.restart(how, service_table("shop", replicas=2, host="www") + BLOG)
    await world.settle()
    assert world.running_images() == {"shop": ["shop:2"] * 2, "cart": ["cart:1"]}
    assert await world.request("www") == "shop"
    await world.restart(how, BLOG)
    await world.settle()
    assert world.running_images() == {"cart": ["cart:1"]}
    await world.restart(how, service_table("blog", host="cart"))
    await world.settle()
    assert world.running_images() == {"blog": ["blog:1"]}, "what was applied is in its way"


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_reverted_file_takes_effect_at_next_start(
    world: ControlPlaneRig,
) -> None:
    await world.start(SHOP)
    world.file.write_text(SHOP + BLOG)
    await world.apply(SHOP + BLOG)
    await world.restart("kill", SHOP)
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.slow
@every_restart
@pytest.mark.parametrize("after", [0.03, 0.3, 0.6, 5])
@pytest.mark.virtual_time
async def test_apply_resumes_after_restart(world: ControlPlaneRig, how: str, after: float) -> None:
    await world.start(SHOP + BLOG)
    text = service_table("store", host="shop") + service_table(
        "blog", image="blog:2", host="news", replicas=2
    )
    world.send("PUT", "/lb/services", tomllib.loads(text), [])
    await advance_time(after)
    await world.restart(how)
    assert await world.request("shop") in ("shop", "store")
    await world.settle()
    assert world.running_images() == {"store": ["store:1"], "blog": ["blog:2"] * 2}
    assert [await world.request(host) for host in ("shop", "blog", "news")] == ["store", 404, "blog"]


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_newest_config_wins_across_takeovers(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    old = await world.start_standby()
    await advance_time(1)
    new = await world.start_standby(service_table("shop", image="shop:2"))
    bare = await world.start_standby("", fresh=True)

    async def offer(given: Any) -> None:
        world.lb.basis.on_reload.notify(given)

    for process in (new, old):
        await world.lb.spawn(offer(process.basis.loaded_config))
        await world.settle()
        assert world.running_images() == {"shop": ["shop:2"]}
    for process in (old, bare):
        await world.take_over(process)
        await world.settle()
        assert world.running_images() == {"shop": ["shop:2"]}


@pytest.mark.virtual_time
async def test_check_changes_nothing_and_lists_restart_options(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    result = await world.apply(f"port = 1\ntls-cert = '/no.pem'\ntls-key = '/no.key'\n{BLOG}", "?check=true")
    assert (result["changes"], result["after_restart"][0]) == (["shop: goes", "blog: comes"], "port")
    assert "/no.pem" in result["failures"][0]
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.virtual_time
async def test_fresh_start_discards_state(world: ControlPlaneRig, how: str) -> None:
    await world.start(SHOP + BLOG)
    await world.apply(SHOP + service_table("cart"))
    await world.call("POST", "/shop/add", {"n": 1})
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 0})
    await world.settle()
    await world.restart(how, SHOP, fresh=True)
    assert world.running_images() == {"shop": ["shop:1"]}
    assert {name for name, engine in world.engines.items() if engine.saved_state} == {"shop", "_plan"}
    assert (await world.admin_request("DELETE", "/lb/deploy"))[0] == 400


@pytest.mark.virtual_time
async def test_failed_fresh_start_removes_nothing(world: ControlPlaneRig) -> None:
    await world.start(SHOP + BLOG)
    await world.call("POST", "/blog/deploy", {"image": "blog:2", "bake": 0})
    await world.settle()
    with raises_code(BackendError, ErrorCode.PRE_DEPLOY_FAILED, "shop"):
        await world.restart("kill", service_table("shop", before="9", before_timeout=1), fresh=True)
    await world.restart("kill", SHOP + BLOG)
    assert world.running_images() == {"shop": ["shop:1"], "blog": ["blog:2"]}


@pytest.mark.virtual_time
async def test_shares_follow_edited_ring(world: ControlPlaneRig) -> None:
    ring = world.file.with_name("my.py")
    await world.start(SHOP)
    for apart, peak in ((256, 1.0), (128, 1.5)):
        ring.write_text(f"VIRTUAL_SERVERS = 1\ndef hash_point(i, j): return {apart} * i")
        await world.apply(service_table("shop", ring=str(ring), replicas=2))
        await world.settle()
        assert (await world.call("GET", "/shop/ring"))["peak_to_mean"] == peak


@pytest.mark.virtual_time
async def test_broken_stored_ring_does_not_block_start(world: ControlPlaneRig) -> None:
    ring, needed = world.file.with_name("my.py"), world.file.with_name("needed")
    needed.touch()
    ring.write_text(f"open({str(needed)!r}).close()\ndef hash_key(r): return r")
    await world.start(service_table("shop", ring=str(ring)))
    await world.apply(service_table("shop", ring=str(ring)) + service_table("blog", ring=str(ring)))
    needed.unlink()
    ring.write_text("def hash_key(r): return r")
    preset_of.cache_clear()  # as in a new process
    await world.restart("kill")
    for name, in_force in (("shop", "my.py"), ("blog", "default")):
        assert (await world.request(name), (await world.call("GET", f"/{name}/ring"))["ring"]) == (
            name,
            in_force,
        )
    assert "needed" in world.logged(LogCode.STORED_RING_FAILED)[-1]["reason"]


@pytest.mark.slow
@every_restart
@pytest.mark.virtual_time
async def test_zero_replicas_survive_restart(world: ControlPlaneRig, how: str) -> None:
    await world.start(SHOP)
    await world.apply(service_table("shop", replicas=0))
    assert (await world.request("shop"), world.lb.directory.list_upstream_addresses()) == (503, set())
    for n in (0, 3, 0):
        await world.restart(how, service_table("shop", replicas=n))
        await world.settle()
        assert len(world.lb.directory.list_upstream_addresses()) == len(world.engines["shop"].running) == n


# -- addresses ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("by", ["apply", "kill", "reboot"])
@pytest.mark.parametrize("image", ["nosuch", "bad"])
@pytest.mark.virtual_time
async def test_failed_renamed_service_takes_no_host(world: ControlPlaneRig, image: str, by: str) -> None:
    await world.start(SHOP)
    text = service_table("store", host="shop", image=image)
    if by == "apply":
        assert (await world.apply(text))["failures"][0].startswith("store: ")
    else:
        await world.restart(by, text)
    for _ in range(2):
        await world.settle()
        assert await world.request("shop") == "shop"
        assert (await world.get_config_errors()).startswith("store: ")
        assert world.logged(LogCode.CONFIG_APPLY_FAILED)[-1]["reason"].startswith("store: ")
        assert [service["waiting"] for service in (await world.call("GET", ""))["services"]] == [True, False]
        assert (await world.admin_request("GET", "/rep"))[1]["replicas"] == ["shop-1"]
        await world.restart("reboot")
    assert (await world.apply(service_table("store", host="shop")))["failures"] == []
    assert (await world.request("shop"), await world.get_config_errors()) == ("store", "")
    assert world.running_images() == {"store": ["store:1"]}


@pytest.mark.virtual_time
async def test_routes_move_only_if_every_successor_serves(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", host=["a", "b", "c.x", "d", "e"]))
    successors = (
        service_table("a")
        + service_table("b", image="bad", host=["b", "*.x"])
        + service_table("d", image="bad", path="/api")
    )

    async def owners() -> list[str | int]:
        return [await world.request(host, "/api") for host in ("a", "b", "c.x", "d", "e")]

    assert (await world.apply(successors))["failures"]
    await world.settle()
    assert (await owners(), world.running_images()) == (["shop"] * 5, {"shop": ["shop:1"]})

    world.is_bad_image_fixed = True
    assert not (await world.apply(successors))["failures"]
    assert await owners() == ["a", "b", "b", "d", 404]
    assert "shop" not in world.running_images()


@pytest.mark.parametrize("image", ["bad", "blog:2"], ids=["by a fault", "by a user"])
@pytest.mark.virtual_time
async def test_host_does_not_move_to_rolled_back_service(world: ControlPlaneRig, image: str) -> None:
    await world.start(service_table("shop", host=["shop", "www"]) + BLOG)
    applying = asyncio.create_task(world.apply(SHOP + service_table("blog", image=image, host="www")))
    await advance_time(3)
    if image != "bad":
        await world.call("DELETE", "/blog/deploy")
    await applying
    await world.settle()

    assert (await world.call("GET", "/blog/deploy"))["reason"] in await world.get_config_errors()
    assert [await world.request(host) for host in ("www", "blog")] == ["shop", "blog"]


@pytest.mark.virtual_time
async def test_lists_changed_routes(world: ControlPlaneRig) -> None:
    await world.start(SHOP + BLOG)
    text = service_table("shop", host="blog", path="/new", strip_path=True) + service_table(
        "blog", host="shop"
    )
    assert (await world.apply(text))["changes"] == ["shop: host, path, strip-path", "blog: host"]
    listed = (await world.call("GET", ""))["services"]
    assert [(one["host"], one["path"]) for one in listed] == [(["blog"], ["/new"]), (["shop"], [])]
    assert world.lb.directory.services["shop"].service.strip_path
    assert (await world.apply(text))["changes"] == []


@pytest.mark.virtual_time
async def test_retired_service_keeps_versions_until_purged(world: ControlPlaneRig) -> None:
    await world.start(SHOP + BLOG)
    await world.call("POST", "/blog/deploy", {"image": "blog:2", "bake": 0})
    await world.settle()
    assert (await world.admin_request("DELETE", "/lb/retired/blog"))[0] == 409
    await world.apply(SHOP)
    await world.restart("reboot")
    assert (await world.call("GET", ""))["retired"] == ["blog"]
    await world.apply(SHOP + BLOG)
    assert (world.running_images()["blog"], (await world.call("GET", ""))["retired"]) == (["blog:2"], [])
    assert [
        version_info["image"] for version_info in (await world.call("GET", "/blog/versions"))["versions"]
    ] == [
        "blog:2",
        "blog:1",
    ]
    await world.apply(SHOP)
    assert [(await world.admin_request("DELETE", "/lb/retired/blog"))[0] for _ in range(2)] == [200, 400]
    await world.apply(SHOP + BLOG)
    assert world.running_images()["blog"] == ["blog:1"]


@pytest.mark.virtual_time
async def test_service_returns_while_draining(world: ControlPlaneRig) -> None:
    await world.start(SHOP + BLOG)
    request = asyncio.create_task(world.request("blog", seconds=3))
    leaving = asyncio.create_task(world.apply(SHOP))
    await advance_time(1)
    assert (await world.apply(SHOP + BLOG))["failures"] == (await leaving)["failures"] == []
    assert await request == await world.request("blog") == "blog"


# -- nothing that runs is touched --------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("by", ["apply", "SIGHUP"])
@pytest.mark.parametrize("options", [{"drain_timeout": 3}, {"env": ["A=1"]}], ids=str)
@pytest.mark.virtual_time
async def test_apply_does_not_interrupt_pre_deploy(
    world: ControlPlaneRig, by: str, options: dict[str, Any]
) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "before": "20"})
    world.file.write_text(text := service_table("shop", **options))
    if by == "apply":
        world.send("PUT", "/lb/services", tomllib.loads(text), [])
    else:
        world.lb.signal(signal.SIGHUP)
    await advance_time(15)
    assert [container.name for container in world.engines["shop"].running.values()] == ["shop-1", "before"]
    await world.settle()
    [replica] = world.engines["shop"].running.values()
    assert (replica.version.image, len(replica.version.spec.env)) == ("shop:2", "env" in options)


@pytest.mark.virtual_time
async def test_interrupted_pre_deploy_is_not_rolled_out(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "before": "20"})
    await world.restart("stop")
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.virtual_time
async def test_event_stream_and_pause_survive_apply(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    stream: list[Any] = []
    world.send("GET", "/lb/events", None, stream)
    await world.call("POST", "/shop/pause", {"seconds": 100})
    await world.apply(service_table("shop", replicas=2, policy="random"))
    await advance_time(2)
    assert any(b"shop-2" in part.get("body", b"") for part in stream)
    assert (await world.call("GET", "/shop/health")).startswith("paused")


@pytest.mark.virtual_time
async def test_options_reverted_during_deployment_are_dropped(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.apply(service_table("shop", image="shop:2"))
    await advance_time(3)
    assert (await world.apply(SHOP))["deploying"] == ["shop"]
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}


# -- mistakes ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["[service", service_table("shop", replica=2), service_table("shop", env_file="/no"), ""]
)
@pytest.mark.virtual_time
async def test_invalid_file_falls_back_to_last_good_config(world: ControlPlaneRig, text: str) -> None:
    await world.start(f"port = 81\n{SHOP}{BLOG}")
    world.file.write_text(text)
    world.lb.signal(signal.SIGHUP)
    await advance_time(1)
    assert await world.get_config_errors()
    for _ in range(2):
        await world.restart("reboot")
        assert [await world.request("shop"), await world.request("blog"), world.lb.basis.settings.port] == [
            "shop",
            "blog",
            81,
        ]
        assert await world.get_config_errors() == world.logged(LogCode.CONFIG_APPLY_FAILED)[-1]["reason"]
    world.file.write_text(SHOP)
    world.lb.signal(signal.SIGHUP)
    await world.settle()
    assert (await world.get_config_errors(), world.running_images()) == ("", {"shop": ["shop:1"]})


@pytest.mark.parametrize("image", ["bad", "nosuch"])
@pytest.mark.virtual_time
async def test_failed_version_does_not_break_reboot(world: ControlPlaneRig, image: str) -> None:
    await world.start(SHOP)
    await world.apply(text := service_table("shop", image=image))
    await world.settle()
    await world.restart("reboot")
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}
    assert (await world.get_config_errors()).startswith("shop: ")
    assert (await world.apply(text, "?check=true"))["changes"] == ["shop: image"]
    assert (await world.apply(SHOP))["failures"] == []


@pytest.mark.virtual_time
async def test_failed_service_is_isolated_and_retried(world: ControlPlaneRig) -> None:
    world.engines["blog"].saved_state = "{"
    await world.start(SHOP + BLOG)
    assert [await world.request("shop"), await world.request("blog")] == ["shop", 503]
    assert (await world.get_config_errors()).startswith("blog: ")
    assert "JSON" in await world.get_config_errors(), "the parser's error is quoted"
    assert (await world.admin_request("POST", "/lb/services/blog/add", {"n": 1}))[0] == 409
    world.engines["blog"].saved_state = ""
    await world.settle()
    assert (await world.request("blog"), await world.get_config_errors()) == ("blog", "")


@pytest.mark.virtual_time
async def test_failed_pre_deploy_waits_for_next_apply(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    applied = await world.apply(SHOP + service_table("blog", before="9", before_timeout=5))
    assert_mentions(applied["failures"][0], "blog", "--before-timeout", "5 s")
    await advance_time(20)
    assert len(world.migrations) == 1
    assert (await world.apply(SHOP + service_table("blog", before="9")))["failures"] == []
    assert (len(world.migrations), await world.request("blog")) == (2, "blog")


@pytest.mark.virtual_time
async def test_apply_completes_after_engine_outage(world: ControlPlaneRig) -> None:
    await world.start(SHOP + BLOG)
    for name in ("shop", "blog", "cart", "_plan"):
        world.engines[name].is_unreachable = True
    assert (
        len((await world.apply(service_table("shop", image="shop:2") + service_table("cart")))["failures"])
        == 3
    )
    for engine in world.engines.values():
        engine.reconnect()
    await advance_time(30)
    assert (world.running_images(), await world.get_config_errors()) == (
        {"shop": ["shop:2"], "cart": ["cart:1"]},
        "",
    )
    assert "cart:1" in world.engines["_plan"].saved_state


@pytest.mark.virtual_time
async def test_invalid_first_start_stores_nothing(world: ControlPlaneRig) -> None:
    with pytest.raises(SettingsError, match="replicas"):
        await world.start(service_table("shop", replicas=-1))
    with raises_code(BackendError, ErrorCode.IMAGE_NOT_FOUND, "shop", "nosuch"):
        await world.start(service_table("shop", image="nosuch"))
    await world.lb.spawn(world.lb.active.close())
    assert not any(engine.saved_state for engine in world.engines.values())


@pytest.mark.virtual_time
async def test_sigterm_interrupts_pre_deploy_at_start(world: ControlPlaneRig) -> None:
    lb = await world.start_standby(SHOP + service_table("blog", before="500"))
    asyncio.get_running_loop().call_later(1, lb.signal, signal.SIGTERM)
    await lb.spawn(lb.active.start())
    await lb.spawn(lb.active.close())
    assert (now() < 7, world.running_images()) == (True, {})


@pytest.mark.virtual_time
async def test_opens_state_of_later_release_unless_invalid(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    store = world.engines["_plan"]
    store.saved_state = store.saved_state.replace('"replicas":1', '"replicas":1,"later":1')
    await world.restart("kill")
    assert await world.request("shop") == "shop"
    store.saved_state = store.saved_state.replace('"replicas":1', '"policy":"later"')
    with raises_code(BackendError, ErrorCode.STATE_CORRUPTED, "options.policy: Input should", "discard"):
        await world.restart("kill")
    await world.restart("kill", fresh=True)
    assert await world.request("shop") == "shop"


@pytest.mark.virtual_time
async def test_last_concurrent_apply_wins(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "before": "5"})
    first = asyncio.create_task(world.apply(service_table("shop", env=["A=1"], replicas=3, hsts=5)))
    await advance_time(1)
    await asyncio.gather(world.apply(SHOP), first)
    await world.settle()
    [replica] = world.engines["shop"].running.values()
    assert (replica.version.image, replica.version.spec.env) == ("shop:2", ())
    assert world.lb.directory.services["shop"].service.settings.hsts == 0


@pytest.mark.virtual_time
async def test_takeover_after_sigterm_still_stops_replicas(world: ControlPlaneRig) -> None:
    await world.start(SHOP + BLOG)
    last = await world.start_standby()
    last.signal(signal.SIGTERM)
    await world.take_over(last)
    await last.spawn(last.active.close())
    assert world.running_images() == {}


@pytest.mark.virtual_time
async def test_plan_notes_the_weight_of_a_missing_replica(world: ControlPlaneRig) -> None:
    await world.start(SHOP)

    applied = await world.apply(service_table("shop", weights="shop-1=0"))
    assert applied["plan"]["notes"] == []
    await world.settle()

    applied = await world.apply(service_table("shop", weights="shop-3=0"))
    (note,) = applied["plan"]["notes"]
    assert_mentions(note["message"], "shop-3", "shop-1")
