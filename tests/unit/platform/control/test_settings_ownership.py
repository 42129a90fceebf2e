"""Each setting is stored in one place, so whatever `deploy` can set, the configuration can set again."""

import tomllib
from unittest import mock

import pytest

from loadbalancer.config.diff import KEY_BY_SPEC_FIELD
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.config.values.traits import Derived, collect_traits
from loadbalancer.platform.deploy.request import DeploymentRequest
from loadbalancer.platform.state.config_merge import merge_spec
from tests.support.control.rig import ControlPlaneRig, ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

OVERRIDES = {"image": "shop:2", "command": "other", "env": {"A": "2"}, "start_timeout": 8}
FILE = service_table("shop", command="serve", env=["A=1"], start_timeout=120)


def get_running_spec(world: ControlPlaneRig) -> ServiceSpec:
    (replica,) = world.controllers["shop"].pool.replica_set.all_members()
    return replica.version.spec


def test_every_field_of_a_version_is_compared_or_derived() -> None:
    derived = collect_traits(ServiceSpec, Derived)
    assert sorted([*KEY_BY_SPEC_FIELD, *derived, "pull"]) == sorted(ServiceSpec.model_fields)
    assert all({*trait.sources} <= KEY_BY_SPEC_FIELD.keys() for trait in derived.values())
    # `pull` says how to get a new version's image, so each new version takes it from the request.
    configured = ServiceSpec(pull="always")
    assert merge_spec(configured, configured, ServiceSpec(pull="never")).pull == "always"


def test_every_setting_of_deploy_is_tested() -> None:
    of_one_deployment = {
        "before",
        "before_timeout",
        "batch",
        "canary",
        "bake",
        "check_paths",
        "commit",
        "commit_subject",
    }
    uploads = {"folder", "image_id"}  # See `test_applied_directories` and `test_mixed_commands`.
    assert set(DeploymentRequest.model_fields) == {"version", *OVERRIDES, *of_one_deployment, *uploads}


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "apply"])
@pytest.mark.virtual_time
async def test_the_file_overrides_each_setting_of_deploy(world: ControlPlaneRig, command: str) -> None:
    await world.start(FILE)
    configured = get_running_spec(world)
    for name, value in OVERRIDES.items():
        await world.call("POST", "/shop/deploy", {name: value, "bake": 0})
        await world.settle()
        assert getattr(get_running_spec(world), name) != getattr(configured, name)
        if command == "up":
            body = {"services": {"shop": {"options": tomllib.loads(FILE)["service"]["shop"]}}}
            _, result = await world.admin_request("PUT", "/lb/projects/shop", body)
        else:
            result = await world.apply(FILE, "?force=true")
        await world.settle()
        assert [change["keys"] for change in result["plan"]["changes"]] == [[name.replace("_", "-")]]
        assert get_running_spec(world) == configured


@pytest.mark.virtual_time
async def test_an_edited_start_timeout_restarts_no_replica(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    containers = {*world.engines["shop"].running}
    await world.apply(service_table("shop", start_timeout=120))
    await world.settle()
    await world.restart("kill")
    assert get_running_spec(world).start_timeout == 120
    await world.call("DELETE", "/shop/deploy?version=1")
    await world.settle()
    assert get_running_spec(world).start_timeout == 120  # A rollback keeps the newest value.
    assert {*world.engines["shop"].running} == containers


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_longer_start_timeout_rescues_a_slow_start(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", start_timeout=5))
    engine = world.engines["shop"]
    with mock.patch.object(engine, "never_ready", return_value=True):
        world.lb.backends["shop"].crash("shop-1")
        await advance_time(2)
        await world.apply(service_table("shop", start_timeout=120))
        await advance_time(40)
    await world.settle()
    assert (await world.call("GET", "/shop/deploy"))["state"] == "done"


@pytest.mark.virtual_time
async def test_a_start_with_new_code_and_more_replicas_runs_no_old_code(world: ControlPlaneRig) -> None:
    worker = '[service.shop.process.worker]\ncommand = "work"\nreplicas = {}\n'
    await world.start(service_table("shop") + worker.format(1))
    with mock.patch.object(ServiceBackend, "start", autospec=True, side_effect=ServiceBackend.start) as start:
        await world.restart("stop", service_table("shop", image="shop:2", replicas=2) + worker.format(2))
        await world.settle()
    assert [call.args[1].version.image for call in start.call_args_list] == ["shop:2"] * 4
