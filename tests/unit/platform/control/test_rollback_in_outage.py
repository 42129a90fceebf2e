"""A rollback is as safe as a deployment, and can reach the last change that has succeeded."""

from typing import Any
from unittest import mock

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.image_record import ImageRecord, compute_content_digest
from loadbalancer.config.service_spec import ServiceSpec
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.page_check import PageResponse
from loadbalancer.platform.deploy import page_checker
from loadbalancer.platform.state.deployment import DeploymentStage
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import FakeBackend, advance_time

DATABASE: dict[str, Any] = {"volume": ["data:/data"], "process": {"server": {"command": "serve"}}}


async def up(world: ControlPlaneRig, **images: str) -> Any:
    """Deploy a project that has these services. The one named `db` is a database."""
    services = {}
    for name, image in images.items():
        options = DATABASE if name == "db" else {"host": name, "replicas": 1}
        services[name] = {"options": {"image": image, "bake": 0, **options}}

    body = {"services": services, "names": list(services), "file": "lb.toml"}
    status, result = await world.admin_request("PUT", "/lb/projects/shop", body)
    assert status == 200, result
    await world.settle()
    return result


async def roll_back(world: ControlPlaneRig, **options: Any) -> Any:
    _, result = await world.admin_request(
        "POST", "/lb/services/web/rollback", {"scope": "project", **options}
    )
    await world.settle()
    return result


@pytest.mark.smoke
@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize("fault", ["crash", "server error"])
@pytest.mark.virtual_time
async def test_working_version_stays_if_the_earlier_one_cannot_serve(
    world: ControlPlaneRig, order: str, fault: str
) -> None:
    world.is_bad_image_fixed = True
    await world.start(service_table("web", image="bad:1", **{"update-order": order}))
    await world.call("POST", "/web/deploy", {"image": "web:2", "bake": 0})
    await world.settle()

    async def request_page(instance: Instance, *_: object) -> PageResponse:
        return PageResponse(500 if instance.version.number == 1 else 200)

    world.is_bad_image_fixed = fault != "crash"
    with mock.patch.object(page_checker, "request_page", request_page):
        await roll_back(world)

    deployment = await world.call("GET", "/web/deploy")
    assert deployment["state"] == "rolled-back"
    assert (deployment["cause"] == "check_failed") is (fault == "server error")
    assert world.running_images() == {"web": ["web:2"]}
    assert await world.request("web") == "web"


@pytest.mark.parametrize(("works", "end"), [(True, "rolled-back"), (False, "failed")])
@pytest.mark.virtual_time
async def test_client_of_delete_deploy_sees_its_rollback_end(
    world: ControlPlaneRig, works: bool, end: str
) -> None:
    world.is_bad_image_fixed = True
    await world.start(service_table("web", image="bad:1"))
    await world.call("POST", "/web/deploy", {"image": "web:2", "bake": 0})
    await world.settle()

    world.is_bad_image_fixed = works
    first = await world.call("DELETE", "/web/deploy")
    await world.settle()
    last = await world.call("GET", "/web/deploy")

    assert (first["state"], first["from"]["version"], first["to"]["version"]) == ("rolling-back", 1, 2)
    assert (last["id"], last["state"], last["from"]["version"]) == (first["id"], end, 1)
    assert world.running_images() == {"web": ["bad:1" if works else "web:2"]}


@pytest.mark.virtual_time
async def test_last_successful_change_is_undone_after_failed_hotfixes(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, web="web:1", api="api:1")
    await up(world, web="web:2", api="api:2")
    await up(world, web="bad:3", api="api:3")
    await up(world, web="bad:4", api="api:2", added="bad:1")

    assert (await roll_back(world))["has_failed"]
    await roll_back(world, last_successful=True)
    assert world.running_images() == {"web": ["web:1"], "api": ["api:1"]}

    await roll_back(world, last_successful=True)
    assert world.running_images() == {"web": ["web:1"], "api": ["api:1"]}


@pytest.mark.virtual_time
async def test_failed_rollback_is_not_the_last_change(world: ControlPlaneRig) -> None:
    world.is_bad_image_fixed = True
    await world.start("")
    await up(world, web="bad:1", api="api:1")
    await up(world, web="web:2", api="api:2")
    await up(world, web="web:3", api="api:3")

    world.is_bad_image_fixed = False
    await roll_back(world, version=1, scope="service")
    assert world.running_images() == {"web": ["web:3"], "api": ["api:3"]}

    result = await roll_back(world)
    assert [planned["undone"]["version"] for planned in result["services"]] == [3, 3]
    assert world.running_images() == {"web": ["web:2"], "api": ["api:2"]}


@pytest.mark.virtual_time
async def test_failed_apply_is_neither_retried_nor_completed(world: ControlPlaneRig) -> None:
    blog = service_table("blog")
    await world.start(service_table("web") + service_table("api") + blog)
    await world.apply(service_table("web", image="web:2") + service_table("api", image="api:2") + blog)
    await world.settle()
    await world.apply(service_table("web", image="bad:3") + service_table("api", image="api:2"))
    await world.settle()

    await roll_back(world, last_successful=True)
    assert world.running_images() == {"web": ["web:1"], "api": ["api:1"], "blog": ["blog:1"]}
    assert await world.request("blog") == "blog"
    assert world.controllers["web"].service.desired.last_version == 3


@pytest.mark.virtual_time
async def test_database_returns_to_another_release_only_after_a_question(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, web="web:1", db="db:16")
    await up(world, web="web:2", db="db:17")

    notes = (await roll_back(world, check=True))["notes"]
    assert [(note["service"], "cost" in note) for note in notes] == [("db", True)]

    # The database keeps the version of a change that fails afterwards, so that change cannot be skipped.
    services = {
        "db": {"options": {"image": "db:17", "env": ["TUNING=on"], **DATABASE}},
        "web": {"options": {"image": "web:3", "host": "web", "replicas": 1, "command": "crash"}},
    }
    await world.admin_request("PUT", "/lb/projects/shop", {"services": services})
    await world.settle()
    await roll_back(world, last_successful=True)
    assert world.last_error_code is ErrorCode.NO_PREVIOUS_VERSION
    assert world.running_images() == {"web": ["web:2"], "db": ["db:17"]}


@pytest.mark.virtual_time
async def test_file_that_catches_up_with_a_rollback_changes_nothing(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, web="web:1")
    await up(world, web="web:2")
    await roll_back(world)

    assert (await up(world, web="web:1"))["plan"]["changes"] == []


@pytest.mark.virtual_time
async def test_service_that_never_started_goes_with_its_table(world: ControlPlaneRig) -> None:
    await world.start("")
    await up(world, web="web:1", blog="blog:1")
    await up(world, web="web:1", blog="blog:1", added="bad:1")

    result = await up(world, web="web:1")
    await advance_time(5)
    assert result["dropped"] == ["blog"]
    assert list(world.controllers) == ["web", "blog"]


@pytest.mark.virtual_time
async def test_up_asks_the_registry_about_a_tag_that_is_always_pulled(world: ControlPlaneRig) -> None:
    images = {"registry": "sha256:1"}

    async def pull(backend: FakeBackend, spec: ServiceSpec, kept: ImageRecord | None = None) -> ImageRecord:
        images["engine"] = images["registry"]
        return await find(backend, spec)

    async def find(backend: FakeBackend, spec: ServiceSpec) -> ImageRecord:
        # The containerd store of some engines says no more than this about a pulled image.
        return ImageRecord(images["engine"], compute_content_digest({"Id": images["engine"], "RootFS": {}}))

    async def deploy() -> int | None:
        options = {"image": "web:latest", "pull": "always", "host": "web", "replicas": 1}
        await world.admin_request("PUT", "/lb/projects/shop", {"services": {"web": {"options": options}}})
        await world.settle()
        return world.controllers["web"].service.desired.current

    await world.start("")
    with mock.patch.multiple(FakeBackend, resolve=pull, find_image=find):
        assert [await deploy(), await deploy()] == [1, 1]
        images["registry"] = "sha256:2"
        assert await deploy() == 2


@pytest.mark.virtual_time
async def test_reversal_that_an_earlier_release_has_begun_is_finished(world: ControlPlaneRig) -> None:
    await world.start(service_table("web"))
    await world.call("POST", "/web/deploy", {"image": "web:2", "bake": 0})
    await world.settle()

    # Releases up to 1.3.0 reopened the record of a finished deployment.
    service = world.controllers["web"].service
    (done,) = service.desired.deployments
    reopened = done.update(done.since, stage=DeploymentStage.ROLLING_BACK, reason="a user", cause="manual")
    await service.backend.storage.write_state(service.desired.record(reopened).serialize())
    await world.restart("kill")
    await world.settle()

    desired = world.controllers["web"].service.desired
    assert (desired.current, desired.rejected, world.running_images()) == (1, (2,), {"web": ["web:1"]})
