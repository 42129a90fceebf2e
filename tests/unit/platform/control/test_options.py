"""Each option of a service gets a value that is not its default, and is looked for where it acts.

A new option of a service needs a row in `OPTIONS` here. Those of the load balancer as a whole
(`settings.SHARED`) have their table in `tests/e2e/cli/test_shared_options.py`.
"""

import signal
from operator import attrgetter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from loadbalancer.config.access_controls import replace_access
from loadbalancer.config.options.service_options import ServiceOptions
from loadbalancer.config.upstream_options import UpstreamOptions
from loadbalancer.fleet.member_list_announcer import MemberListClient
from tests.support.control.options import OPTIONS
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time

TESTED_SEPARATELY = {
    *UpstreamOptions.model_fields,
    "cron",
    "procfile",
    "policy",
    "members_path",
    "env_file",
    "folder",
    "basic_auth_file",
    "build_command",
}
TESTED_SEPARATELY |= {"code", "error_page_contents"}  # See `tests/e2e/deploy/test_up.py`.
TESTED_SEPARATELY |= {"protected_upstream_paths"}  # See `tests/e2e/deploy/test_shared_ports.py`.
TESTED_SEPARATELY |= {"container_template"}  # See `test_container_templates`.
TESTED_SEPARATELY |= {"shared_volume"}  # See `test_volume_owners`.
TESTED_SEPARATELY |= {"persist", "disposable", "renamed_from"}  # See `tests/e2e/deploy/test_persist.py`.
TESTED_SEPARATELY |= {"route"}  # See `tests/e2e/middleware/test_routes.py`.
TESTED_SEPARATELY |= {"depends_on"}  # See `test_dependencies`.
TESTED_SEPARATELY |= {"static", "spa", "asset_path"}  # See `test_static_files`.
TESTED_SEPARATELY |= {"process", "web", "update_order"}  # See `test_process_types`.
"""These exclude some of the others, and have tests of their own: `folder` in `test_shipping`."""

every_config_path = pytest.mark.parametrize("by", ["start", "apply", "SIGHUP", "restart", "apply and reboot"])


async def apply_options(world: ControlPlaneRig, by: str, **options: Any) -> None:
    text = service_table("shop", **options)
    await world.start(text if by == "start" else service_table("shop"))
    await world.call("GET", "/shop/ring")  # Whatever is made at its first use exists now.
    await world.request("shop")
    if by.startswith("apply"):
        assert (await world.apply(text))["failures"] == []
    if by == "SIGHUP":
        world.file.write_text(text)
        world.lb.signal(signal.SIGHUP)
    elif by == "restart":
        await world.restart("kill", text)
    elif by == "apply and reboot":
        await world.restart("reboot")
    await world.settle()


async def get_components(world: ControlPlaneRig) -> SimpleNamespace:
    controller, service = world.controllers["shop"], world.lb.directory.build_router(None).services[0]
    options, snapshot = controller.pool.replica_set.options, service.dispatcher.source.snapshot
    return SimpleNamespace(
        container=world.lb.backends["shop"].container("shop-1").version.spec,
        backend=world.lb.backends["shop"],
        check=controller._prober._config,
        pool=options,
        resolved=controller.service.effective_config,
        timing=options.timing,
        rules=getattr(controller.pool.autoscaler._policy, "options", None),
        scaling=SimpleNamespace(**await world.call("GET", "/shop/scaling")),
        ring=SimpleNamespace(**await world.call("GET", "/shop/ring")),
        snapshot=snapshot,
        upstream=snapshot.upstreams[0],
        service=service,
        sticky=service.dispatcher.sticky is not None,
        private=service.private_paths is not None,
        middleware=service.middleware
        and SimpleNamespace(
            **{rule.name.replace("-", "_"): rule for rule in service.middleware.request_middleware},
            answer_header=attrgetter("_lines")(service.middleware.response_middleware[0]),
        ),
    )


def test_table_covers_every_option() -> None:
    assert {*OPTIONS, *TESTED_SEPARATELY} == {*ServiceOptions.model_fields}, (
        "each option of a service has a row in OPTIONS of this file"
    )


@pytest.mark.slow
@every_config_path
@pytest.mark.virtual_time
async def test_each_option_is_applied_and_reverted(world: ControlPlaneRig, by: str) -> None:
    await apply_options(world, by, **{name: value for name, (value, _) in OPTIONS.items()})
    expected = {place: value for _, places in OPTIONS.values() for place, value in places.items()}
    seen = await get_components(world)
    assert {place: attrgetter(place)(seen) for place in expected} == expected
    await world.apply(service_table("shop"))
    await world.settle()
    seen = await get_components(world)
    assert seen.rules is seen.middleware is None
    left = {at: value for at, value in expected.items() if "rules" not in at and "middleware" not in at}
    assert not [at for at, value in left.items() if attrgetter(at)(seen) == value]


@pytest.mark.slow
@every_config_path
@pytest.mark.virtual_time
async def test_policy_interval_and_peer_list_change_live(world: ControlPlaneRig, by: str) -> None:
    with mock.patch.object(MemberListClient, "send", autospec=True, return_value=None) as send_mock:
        options = {"policy": "weighted-round-robin", "weights": "shop-1=3", "members_path": "/members"}
        await apply_options(world, by, replicas=2, heartbeat_interval=0.25, **options)
        seen = await get_components(world)
        assert (send_mock.call_args.args[0]._path, send_mock.call_args.args[0]._token) == (
            "/members",
            seen.backend.token,
        )
        assert (seen.pool.copies_state, seen.ring.policy) == (True, "weighted-round-robin")
        for _ in range(8):
            await world.request("shop")
        assert len(seen.backend.container("shop-2").executed) in (2, 3)
        world.heartbeats.clear()
        await advance_time(10)
        assert len(world.heartbeats) == pytest.approx(80, abs=2)
        await world.apply(service_table("shop", replicas=2))
        send_mock.reset_mock()
        await world.call("POST", "/shop/add", {"n": 1})
        assert (send_mock.called, seen.backend.token) == (False, None)


@pytest.mark.slow
@every_config_path
@pytest.mark.virtual_time
async def test_env_file_reaches_replicas(world: ControlPlaneRig, by: str) -> None:
    (file := world.file.with_name("env")).write_text("A=1\n")
    await apply_options(world, by, env_file=str(file))
    assert (await get_components(world)).container.env == (("A", "1"),)


@pytest.mark.virtual_time
async def test_rejected_options_change_nothing(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    before = await get_components(world)
    # Access controls are left out, because they take effect even when the rest of a change fails.
    options = replace_access({name: value for name, (value, _) in OPTIONS.items()}, {})
    assert (await world.apply(service_table("shop", **{**options, "image": "nosuch"})))["failures"]
    after = await get_components(world)
    for part in ("pool", "check", "ring", "service"):
        assert getattr(after, part) == getattr(before, part)
