"""`apply` adds a service whose code is not on the server yet, and `deploy` then supplies it."""

import tomllib
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.cli.follow.deploy_progress import describe_drift
from loadbalancer.errors import BackendError
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from loadbalancer.platform.deploy.static_files import StaticFilePublisher
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time


@pytest.mark.virtual_time
async def test_deploy_without_a_name_skips_the_service_that_is_leaving(world: ControlPlaneRig) -> None:
    await world.start("replicas = 1\n")
    assert (await world.call("PUT", "", tomllib.loads(service_table("shop", image="nosuch"))))["failures"]
    assert "default" in world.running_images()
    assert (
        Reason.from_source(world.controllers["shop"].service.problem).code is ReasonCode.AWAITING_DEPLOYMENT
    )

    await world.admin_request("POST", "/lb/deploy", {"image": "shop:1"})
    await world.settle()
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.virtual_time
async def test_repeated_apply_says_the_same_until_a_deploy(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog"))
    text = service_table("blog") + service_table("shop", image="nosuch")
    first = await world.apply(text)
    assert first["failures"]
    assert await world.apply(text) == first

    await world.call("POST", "/shop/deploy", {"image": "shop:1"})
    await world.settle()
    assert (await world.request("shop"), (await world.apply(text))["failures"]) == ("shop", [])


@pytest.mark.virtual_time
async def test_status_names_the_latest_cause_of_the_wait(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog"))
    await world.apply(service_table("blog") + service_table("shop", before="45", before_timeout=1))
    await world.apply(service_table("blog") + service_table("shop", image="nosuch"))
    problem = Reason.from_source(world.controllers["shop"].service.problem)
    assert (problem.code, "nosuch" in problem) == (ReasonCode.AWAITING_DEPLOYMENT, True)


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_deploy_follows_a_failed_first_command(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog"))
    text = service_table("blog") + service_table("shop", before="45", before_timeout=1)
    assert (await world.call("PUT", "", tomllib.loads(text)))["failures"]

    await world.call("POST", "/shop/deploy", {"image": "shop:2", "before": "1", "before_timeout": 5})
    await world.settle()
    assert (world.running_images()["shop"], await world.get_config_errors()) == (["shop:2"], "")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stop", "kill", "takeover"])
@pytest.mark.parametrize("others", ["", service_table("blog")], ids=["alone", "beside another"])
@pytest.mark.virtual_time
async def test_service_still_accepts_its_first_deployment_after_a_restart(
    world: ControlPlaneRig, others: str, how: str
) -> None:
    await world.start(service_table("blog"))
    text = others + service_table("shop", before="45", before_timeout=1)
    assert (await world.call("PUT", "", tomllib.loads(text)))["failures"]
    await world.restart(how)
    await advance_time(200)

    await world.call("POST", "/shop/deploy", {"image": "shop:2", "before": "1", "before_timeout": 5})
    await world.settle()
    assert world.running_images()["shop"] == ["shop:2"]


@pytest.mark.virtual_time
async def test_first_command_at_startup_is_retried_until_it_succeeds(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog") + service_table("shop", before="45", before_timeout=1))
    await advance_time(200)
    attempts = len(world.migrations)
    await advance_time(130)
    assert len(world.migrations) >= attempts + 2


@pytest.mark.virtual_time
async def test_first_image_without_its_static_files_runs_no_command(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog"))
    text = service_table("blog") + service_table("shop", static=["/assets=public"], before="1")
    missing = BackendError("no such directory", code=ErrorCode.STATIC_DIRECTORY_NOT_FOUND)
    with mock.patch.object(StaticFilePublisher, "prepare", side_effect=missing):
        assert (await world.call("PUT", "", tomllib.loads(text)))["failures"]
    failure = world.controllers["shop"].failure
    assert (failure and failure.code, len(world.migrations)) == (ErrorCode.STATIC_DIRECTORY_NOT_FOUND, 0)


def test_no_advice_about_drift_deletes_a_variable() -> None:
    assert "--force" not in describe_drift("shop", ["image", "env.SECRET_KEY"])[0]
    assert "--force" not in describe_drift("shop", ["image"], is_project=True)[0]
    assert "--force" in describe_drift("shop", ["image"])[0]
