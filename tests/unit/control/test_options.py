"""Each option of a service gets a value that is not its default, and is looked for where it acts.

A new option of a service needs a row in `OPTIONS` here. Those of the load balancer as a whole
(`settings.SHARED`) have their table in `tests/extended/test_shared_options.py`.
"""

import signal
from operator import attrgetter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from loadbalancer.config.access_controls import replace_access
from loadbalancer.config.upstream_options import UpstreamOptions
from loadbalancer.control.desired_state import SERVICE_FIELDS
from loadbalancer.fleet.member_list_announcer import MemberListClient
from loadbalancer.routing.keys import KeyRule
from tests.integration.middleware_rig import ANN_ENTRY
from tests.unit.control.rig import ControlPlaneRig, scenario, service_table
from tests.unit.fleet.fakes import advance_time

OPTIONS: dict[str, tuple[Any, dict[str, Any]]] = {
    "image": ("shop:7", {"container.image": "shop:7"}),
    "pull": ("never", {"container.pull": "never"}),
    "command": ("serve it", {"container.command": "serve it"}),
    "replica_port": (81, {"container.port": 81}),
    "env": (["A=1\n2"], {"container.env": (("A", "1\n2"),)}),
    "volume": (["/a:/b"], {"container.volumes": ("/a:/b",)}),
    "tmpfs": (["/t"], {"container.tmpfs": ("/t",)}),
    "read_only": (True, {"container.read_only": True}),
    "memory": ("64m", {"container.memory": 64 << 20}),
    "cpus": (0.5, {"container.cpus": 0.5}),
    "pids_limit": (77, {"container.pids_limit": 77}),
    "entrypoint": ("", {"container.entrypoint": ""}),
    "init": (False, {"container.init": False}),
    "stop_signal": ("int", {"container.stop_signal": "SIGINT"}),
    "user": ("me", {"container.user": "me"}),
    "label": (["a=b"], {"container.labels": (("a", "b"),)}),
    "log_opt": (["max-file=9"], {"container.log_options": (("max-file", "9"),)}),
    "network": (["net"], {"container.networks": ("net",)}),
    "placement": (["node.role==worker"], {"container.placement": ("node.role==worker",)}),
    "swarm_secret": (["key"], {"container.secrets": ("key",)}),
    "swarm_config": (["conf"], {"container.configs": ("conf",)}),
    "upstream_protocol": ("h2c", {"upstream.http2": True}),
    "heartbeat_path": ("/up", {"container.heartbeat_path": "/up"}),
    "heartbeat_host": ("me", {"container.heartbeat_host": "me"}),
    "heartbeat_status": ("200", {"container.heartbeat_status": "200"}),
    "heartbeat_grpc": ("/", {"container.heartbeat_grpc": "/"}),
    "heartbeat_timeout": (1.5, {"check.timeout": 1.5}),
    "heartbeat_interval": (2.5, {"timing.interval": 2.5}),
    "max_fail_count": (7, {"timing.max_fail_count": 7}),
    "start_timeout": (31, {"timing.start": 31}),
    "release_command": ("0", {"fleet.release_command": "0"}),
    "before": ("1", {"fleet.before": "1"}),
    "keep_versions": (4, {"fleet.keep_versions": 4}),
    "log_size": ("12m", {"fleet.log_size": 12 << 20}),
    "before_timeout": (32, {"timing.before": 32}),
    "eject_after": (8, {"timing.eject_after": 8}),
    "eject_time": (33, {"timing.eject": 33}),
    "slow_start": (34, {"timing.slow_start": 34}),
    "skew_window": (4.5, {"timing.skew": 4.5}),
    "drain_timeout": (35, {"timing.drain": 35}),
    "stop_timeout": (36, {"timing.stop": 36, "backend.grace": 36}),
    "replicas": (4, {"fleet.size": 4}),
    "max_replicas": (9, {"scaling.max_replicas": 9, "fleet.capacity": 9}),
    "min_replicas": (2, {"scaling.min_replicas": 2}),
    "target_concurrency": (11, {"scaling.target": 11}),
    "scale_window": (61, {"rules.window": 61}),
    "panic_window": (12, {"rules.panic_window": 12}),
    "sleep_after": (37, {"rules.sleep_after": 37}),
    "wake_timeout": (38, {"service.dispatcher._wake_timeout": 38}),
    "weights": ("shop-1=5", {"upstream.weight": 5}),
    "ring": ("classic", {"ring.ring": "classic"}),
    "load_factor": (2, {"ring.load_factor": 2, "snapshot.policy._factor": 2}),
    "hash_on": ("path", {"ring.hash_on": "path", "service.key_rule": KeyRule.parse("path")}),
    "sticky": ("stay", {"sticky": True}),
    "private": (["/in"], {"private": True}),
    "hsts": (39, {"service.dispatcher.hsts": (b"strict-transport-security", b"max-age=39")}),
    "connect_timeout": (40, {"service.limits.connect_timeout": 40}),
    "response_timeout": (41, {"service.limits.response_timeout": 41, "timing.response": 41}),
    "tunnel_idle_timeout": (42, {"service.limits.tunnel_idle_timeout": 42}),
    "max_concurrency": (43, {"snapshot.limit": 43}),
    "queue_timeout": (44, {"service.dispatcher._queue_timeout": 44}),
    "queue_size": (45, {"service.dispatcher._queue_size": 45}),
    "redirect_host": (["www.shop"], {"middleware.redirect_host._hosts": {"www.shop"}}),
    "allow": (["0.0.0.0/0"], {"middleware.allow.name": "allow"}),
    "rate_limit": ("2/s", {"middleware.rate_limit._interval": 0.5}),
    "rate_burst": (47, {"middleware.rate_limit._burst_seconds": pytest.approx(23, abs=0.1)}),
    "basic_auth": ([ANN_ENTRY], {"middleware.basic_auth._hashes": {b"ann": ANN_ENTRY[4:].encode()}}),
    "forward_auth": ("http://auth/", {"middleware.forward_auth._url.host": "auth"}),
    "forward_auth_header": (["X-Who"], {"middleware.forward_auth._copied_names": {b"x-who"}}),
    "forward_auth_ignores_path": (True, {"middleware.forward_auth._ignores_path": True}),
    "skip_auth_preflight": (True, {"middleware.skip_auth_preflight.name": "skip-auth-preflight"}),
    "request_header": (["A: 1"], {"middleware.request_header._lines": b"A: 1\r\n"}),
    "answer_header": (["B: 2"], {"middleware.answer_header": b"B: 2\r\n"}),
    "compress": (True, {"middleware.compress.name": "compress"}),
    "error_pages": ("/", {"service.middleware.error_pages._folder.root": "/"}),
}
"""For each option: its value, and what then holds in the parts that `parts` names."""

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
TESTED_SEPARATELY |= {"code", "error_page_contents"}  # See `tests/extended/test_up.py`.
TESTED_SEPARATELY |= {"container_template"}  # See `test_container_templates`.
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
    keeper, service = world.controllers["shop"], world.lb.directory.build_route_table(None).services[0]
    options, snapshot = keeper.fleet.options, service.dispatcher.source.snapshot
    return SimpleNamespace(
        container=world.lb.backends["shop"].container("shop-1").version.spec,
        backend=world.lb.backends["shop"],
        check=keeper._prober._config,
        fleet=options,
        timing=options.timing,
        rules=getattr(keeper.fleet._autoscaler._policy, "options", None),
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
    assert {*OPTIONS, *TESTED_SEPARATELY} == {*SERVICE_FIELDS}, (
        "each option of a service has a row in OPTIONS of this file"
    )


@pytest.mark.slow
@every_config_path
@scenario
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
@scenario
async def test_policy_interval_and_peer_list_change_live(world: ControlPlaneRig, by: str) -> None:
    with mock.patch.object(MemberListClient, "send", autospec=True, return_value=None) as send_mock:
        options = {"policy": "weighted-round-robin", "weights": "shop-1=3", "members_path": "/members"}
        await apply_options(world, by, replicas=2, heartbeat_interval=0.25, **options)
        seen = await get_components(world)
        assert (send_mock.call_args.args[0]._path, send_mock.call_args.args[0]._token) == (
            "/members",
            seen.backend.token,
        )
        assert (seen.fleet.copies_state, seen.ring.policy) == (True, "weighted-round-robin")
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
@scenario
async def test_env_file_reaches_replicas(world: ControlPlaneRig, by: str) -> None:
    (file := world.file.with_name("env")).write_text("A=1\n")
    await apply_options(world, by, env_file=str(file))
    assert (await get_components(world)).container.env == (("A", "1"),)


@scenario
async def test_rejected_options_change_nothing(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    before = await get_components(world)
    # Access controls are left out, because they take effect even when the rest of a change fails.
    options = replace_access({name: value for name, (value, _) in OPTIONS.items()}, {})
    assert (await world.apply(service_table("shop", **{**options, "image": "nosuch"})))["failures"]
    after = await get_components(world)
    for part in ("fleet", "check", "ring", "service"):
        assert getattr(after, part) == getattr(before, part)
