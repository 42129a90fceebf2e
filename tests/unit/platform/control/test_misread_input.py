"""`apply` and `deploy` reject input that would be misread, but a start only warns."""

import tomllib
from pathlib import Path

import click
import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.artifacts.folders import procfile_reader
from loadbalancer.cli.commands.deploy import deploy
from loadbalancer.config.service_spec import ServiceVersion
from tests.support.assertions import assert_mentions
from tests.support.control.rig import ControlPlaneRig, service_table


def use_procfile(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    async def read(_files: object, _version: ServiceVersion) -> bytes:
        return text.encode()

    monkeypatch.setattr(procfile_reader, "_read_from_image", read)


@pytest.mark.virtual_time
async def test_start_warns_about_an_env_file_and_apply_rejects_it(world: ControlPlaneRig) -> None:
    (file := world.file.with_name("env")).write_text('A="{"k":"v"}"\n')
    text = service_table("shop", env_file=str(file))
    await world.start(text)
    assert world.logged(LogCode.CONFIG_WARNING)
    assert await world.request("shop") == "shop"
    status, _ = await world.admin_request("PUT", "/lb/services", tomllib.loads(text))
    assert (status, world.last_error_code) == (400, ErrorCode.INVALID_ENVIRONMENT)


def test_deploy_rejects_an_env_file_before_it_connects(tmp_path: Path) -> None:
    (file := tmp_path / "env").write_text('B=1\nA="{"k":"v"}"\n')
    with pytest.raises(click.UsageError, match="line 2"):
        deploy.main(["--env-file", str(file), "--url", f"unix:{tmp_path}/none"], standalone_mode=False)


@pytest.mark.virtual_time
async def test_deploy_warns_about_postdeploy(world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch) -> None:
    use_procfile(monkeypatch, "web: serve")
    await world.start(service_table("shop", procfile="Procfile"))
    assert not world.logged(LogCode.CONFIG_WARNING)
    use_procfile(monkeypatch, "web: serve\npostdeploy: migrate")
    deployment = await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    assert_mentions(deployment["note"], "postdeploy", "release")
    assert world.logged(LogCode.CONFIG_WARNING)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("before", "is_refused"), [("web: serve", True), ("worker: work", False)])
async def test_deploy_fails_if_the_procfile_loses_its_web_line(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch, before: str, is_refused: bool
) -> None:
    use_procfile(monkeypatch, before)
    await world.start(service_table("shop", procfile="Procfile"))
    use_procfile(monkeypatch, "worker: work")
    await world.admin_request("POST", "/lb/services/shop/deploy", {"image": "shop:2"})
    assert (world.last_error_code is ErrorCode.WEB_PROCESS_AT_RISK) is is_refused

    await world.settle()
    assert world.running_images() == {"shop": ["shop:1" if is_refused else "shop:2"]}

    await world.apply('[service.shop]\nimage = "shop:3"\nprocfile = "Procfile"\nweb = false\n')
    await world.settle()
    assert world.running_images() == {"shop": ["shop:3"]}


@pytest.mark.virtual_time
@pytest.mark.parametrize(("image", "is_refused"), [('image = "shop:1"\n', True), ("", False)])
async def test_procfile_with_only_workers_fails_unless_it_ends_the_sample(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch, image: str, is_refused: bool
) -> None:
    use_procfile(monkeypatch, "worker: work")
    await world.start(f"replicas = 1\n{image}")
    await world.apply('replicas = 1\nimage = "shop:1"\nprocfile = "Procfile"\n')
    await world.settle()
    assert ("no web line" in await world.get_config_errors()) is is_refused


@pytest.mark.virtual_time
async def test_procfile_with_only_workers_is_accepted_if_the_image_has_never_served(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_procfile(monkeypatch, "worker: work")
    await world.start(service_table("blog"))
    await world.apply(service_table("blog") + service_table("shop", image="bad"))
    await world.settle()
    await world.apply(service_table("blog") + service_table("shop", procfile="Procfile"))
    await world.settle()
    assert world.controllers["shop"].pool.running_spec.get_process("worker")


@pytest.mark.virtual_time
async def test_long_process_type_runs_if_its_hostnames_fit(
    world: ControlPlaneRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "sidekiq_low_priority_mailers"
    use_procfile(monkeypatch, f"web: serve\n{name}: work")
    await world.start(
        service_table("shop", procfile="Procfile") + f"[service.shop.process.{name}]\nreplicas = 2"
    )
    await world.settle()
    assert world.lb.backends["shop"].container("shop-sidekiq-low-priority-mailers-2")
    use_procfile(monkeypatch, f"web: serve\n{name}: work\n{'w' * 39}: work")
    await world.admin_request("POST", "/lb/services/shop/deploy", {"image": "shop:2"})
    assert world.last_error_code is ErrorCode.INVALID_PROCFILE
