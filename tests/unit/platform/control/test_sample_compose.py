"""What a start makes of `up --build` and `down --volumes` of the sample's Compose file, in virtual time."""

import json
from unittest import mock

import pytest

from loadbalancer.api.defaults import get_state_folder
from loadbalancer.api.log_codes import LogCode
from loadbalancer.app.start_result import judge_start
from loadbalancer.config.image_record import ImageRecord
from loadbalancer.fleet.rules.page_check import PageResponse
from loadbalancer.platform.deploy import page_checker
from loadbalancer.samples.compose import BUILT_IMAGE_VARIABLE, VOLUME_ID_FILE
from tests.support.control.rig import ServiceBackend, service_table
from tests.support.fleet.fakes import MISSING_IMAGE, FakeBackend, advance_time, make_service, wait_until
from tests.support.format_2 import to_format_2

SAMPLE = "loadbalancer-server:latest"


@pytest.fixture(autouse=True)
def builds(monkeypatch, tmp_path):
    """The build to which each tag refers. The load balancer is started as by the Compose file."""
    tags = {}

    async def find_image(backend, spec):
        build = tags.get(spec.image, "first")
        return ImageRecord(f"{spec.image}@{build}", build)

    monkeypatch.setattr(ServiceBackend, "find_image", find_image)
    monkeypatch.setenv(BUILT_IMAGE_VARIABLE, SAMPLE)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tags


def list_builds(rig):
    return [container.version.image_content_digest for container in rig.engines["default"].running.values()]


async def restart(rig, how="stop", text=None, **options):
    await rig.restart(how, text, **options)
    await rig.settle()


async def start_with_two_replicas(rig, text="replicas = 1", **options):
    await rig.start(text, **options)
    await rig.call("POST", "/default/replicas", {"n": 1})


def delete_volume():
    (get_state_folder() / VOLUME_ID_FILE).unlink(missing_ok=True)


@pytest.mark.smoke
@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.virtual_time
async def test_a_rebuild_is_deployed_once(world, builds, how):
    await start_with_two_replicas(world)
    builds[SAMPLE] = "second"
    await restart(world, how)
    assert list_builds(world) == ["second"] * 2

    await restart(world, how)
    assert world.controllers["default"].service.desired.last_version == 2


@pytest.mark.virtual_time
async def test_a_rollback_stays_until_the_next_rebuild(world, builds):
    await world.start("replicas = 1")
    builds[SAMPLE] = "second"
    await restart(world)
    await world.call("POST", "/default/rollback", {})
    await world.settle()

    await restart(world, text='replicas = 1\nenv = ["A=1"]')
    await restart(world)
    assert list_builds(world) == ["first"]

    for build in ("third", "second"):
        builds[SAMPLE] = build
        await restart(world)
        assert list_builds(world) == [build]


@pytest.mark.virtual_time
async def test_a_rollback_of_an_earlier_release_stays(world, builds):
    await world.start("replicas = 1")
    builds[SAMPLE] = "second"
    await restart(world)
    await world.call("POST", "/default/rollback", {})
    await world.settle()

    await world.lb.kill()
    stored = to_format_2(world.engines["default"].saved_state)
    del stored["applied_image"]
    world.engines["default"].saved_state = json.dumps(stored)

    await world.start()
    await world.settle()
    assert list_builds(world) == ["first"]


@pytest.mark.parametrize("repair", ["first", "third"])
@pytest.mark.virtual_time
async def test_a_build_that_cannot_start_fails_the_start_and_leaves_the_last_good_one(world, builds, repair):
    await world.start("replicas = 1")
    world.engines["default"].never_ready = lambda container: (
        container.version.image_content_digest == "broken"
    )
    builds[SAMPLE] = "broken"
    await world.restart("stop")
    assert judge_start(world.lb.active.services.values()) is None

    await world.settle()
    assert list_builds(world) == ["first"]
    assert judge_start(world.lb.active.services.values())

    builds[SAMPLE] = repair
    await restart(world)
    assert list_builds(world) == [repair]
    assert judge_start(world.lb.active.services.values()) == ""


@pytest.mark.virtual_time
async def test_a_service_without_its_image_fails_the_start_until_it_is_deployed(world):
    await world.start(service_table("shop") + service_table("blog", image=MISSING_IMAGE))
    assert judge_start(world.lb.active.services.values())

    await world.settle()
    assert judge_start(world.lb.active.services.values())

    await world.call("POST", "/blog/deploy", {"image": "blog:1"})
    await world.settle()
    assert judge_start(world.lb.active.services.values()) == ""


@pytest.mark.virtual_time
async def test_a_service_that_has_not_tried_to_open_leaves_the_start_open(world):
    service, _ = make_service(FakeBackend())
    assert judge_start([service]) is None


@pytest.mark.virtual_time
async def test_an_own_image_stays_pinned_and_is_never_reset(world, builds):
    await start_with_two_replicas(world, 'replicas = 1\nimage = "shop:latest"')
    builds.update({"shop:latest": "second", SAMPLE: "second"})
    delete_volume()
    await restart(world)
    assert list_builds(world) == ["first"] * 2


@pytest.mark.virtual_time
async def test_a_deployed_application_is_not_replaced_by_the_sample(world, builds):
    await start_with_two_replicas(world)
    await world.call("POST", "/default/deploy", {"image": "shop:latest"})
    await world.settle()

    builds[SAMPLE] = "second"
    delete_volume()
    await restart(world)
    assert world.running_images() == {"default": ["shop:latest"] * 2}


@pytest.mark.virtual_time
async def test_an_applied_service_is_never_reset(world):
    await world.start("replicas = 1")
    await world.apply(service_table("shop"))
    await world.settle()

    delete_volume()
    await restart(world)
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.virtual_time
async def test_a_deleted_volume_resets_the_sample_once(world):
    await start_with_two_replicas(world)
    delete_volume()
    await restart(world)
    assert len(list_builds(world)) == 1

    await world.call("POST", "/default/replicas", {"n": 2})
    await restart(world)
    assert len(list_builds(world)) == 3
    assert len(world.logged(LogCode.DESIRED_STATE_RESET)) == 1


@pytest.mark.virtual_time
async def test_a_standby_discards_nothing(world, builds):
    await start_with_two_replicas(world)
    builds[SAMPLE] = "second"
    delete_volume()
    await restart(world, "takeover")
    assert list_builds(world) == ["first"] * 2

    await restart(world, standby=True)
    assert len(list_builds(world)) == 2


@pytest.mark.virtual_time
async def test_a_state_without_a_volume_id_is_kept(world, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.delenv(BUILT_IMAGE_VARIABLE)
        await start_with_two_replicas(world)

    await restart(world)
    assert len(list_builds(world)) == 2


@pytest.mark.virtual_time
async def test_an_unreadable_volume_resets_nothing(world):
    await start_with_two_replicas(world)
    delete_volume()
    (get_state_folder() / VOLUME_ID_FILE).mkdir()
    await restart(world)
    assert len(list_builds(world)) == 2


@pytest.mark.parametrize("how", ["stop", "kill"])
@pytest.mark.parametrize(("status", "serving"), [(500, "first"), (404, "second")])
@pytest.mark.virtual_time
async def test_a_build_may_remove_the_home_page_but_not_break_it(world, builds, how, status, serving):
    async def respond(instance, request, *_):
        is_edited = instance.version.number == 2 and request.path == "/home"
        return PageResponse(status if is_edited else 200)

    await world.start("replicas = 1")
    await world.settle()
    builds[SAMPLE] = "second"
    with mock.patch.object(page_checker, "request_page", respond):
        await restart(world, how)
    assert list_builds(world) == [serving]


@pytest.mark.virtual_time
async def test_a_fix_does_not_wait_for_a_version_that_has_never_served(world):
    world.engines["default"].never_ready = lambda container: container.version.spec.port != 80
    await world.start('image = "shop:1"')
    await advance_time(40)

    await world.restart("kill", 'image = "shop:1"\nreplica-port = 80')
    await wait_until(lambda: judge_start(world.lb.active.services.values()) == "", within=20)


@pytest.mark.virtual_time
async def test_a_rebuild_during_a_rollback_is_deployed(world, builds):
    await world.start("replicas = 1")
    builds[SAMPLE] = "second"
    await restart(world)

    engine = world.engines["default"]
    engine.never_ready = lambda container: container.version.image_content_digest == "first"
    await world.call("DELETE", "/default/deploy")

    builds[SAMPLE] = "third"
    await restart(world, "kill", text='replicas = 1\nenv = ["A=1"]')
    assert list_builds(world) == ["third"]
