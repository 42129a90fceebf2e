"""Services whose containers are cloned from a template, from `up` to a rollback."""

import asyncio
import json
from typing import Any
from unittest.mock import patch

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.container_template import COMPOSE_SERVICE_KEY, CONTENT_DIGEST_KEY
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.errors import BackendError, BadRequestError
from loadbalancer.fleet.model.compose import is_waiting_for_user
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.rules.exit_reasons import describe_stop_signal
from tests.support.container_templates import SECRET, image_id, make_inspect_data
from tests.support.control.rig import ControlPlaneRig, ServiceBackend


def build_options(web: int = 1, worker: int = 2, **config: Any) -> dict[str, Any]:
    return {
        "container-template": make_inspect_data(build=web, **config),
        "replicas": 1,
        "process": {"celery": {"container-template": make_inspect_data("shop-celery", worker)}},
    }


def build_scaled_options(replicas: int) -> dict[str, Any]:
    options = build_options()
    options["replicas"] = replicas
    options["process"]["celery"]["replicas"] = replicas
    return options


async def up(world: ControlPlaneRig, options: dict[str, Any], query: str = "") -> tuple[int, Any]:
    body = {"file": "compose.yaml", "services": {"web": {"options": options}}}
    response = await world.admin_request("PUT", f"/lb/projects/shop{query}", body)
    await world.settle()
    return response


def get_running(world: ControlPlaneRig) -> dict[str, ServiceVersion]:
    return {one.identity.hostname: one.version for one in world.engines["web"].running.values()}


def get_images(world: ControlPlaneRig) -> dict[str, str]:
    running = get_running(world).items()
    return {name: version.spec.templates[0].image_id for name, version in running}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["", "stop", "kill", "reboot"])
@pytest.mark.virtual_time
async def test_rollback_restores_each_types_template(world: ControlPlaneRig, how: str) -> None:
    await world.start("", backend="docker")
    await up(world, build_options())
    await up(world, build_options(3, 4))
    assert get_images(world) == {"web-1": image_id(3), "web-celery-1": image_id(4)}
    if how:
        await world.restart(how, backend="docker")
        await world.settle()
    assert world.controllers["web"].service.desired.retained_images >= {*map(image_id, (1, 2, 3, 4))}
    await world.call("DELETE", "/web/deploy")
    await world.settle()
    assert get_images(world) == {"web-1": image_id(1), "web-celery-1": image_id(2)}
    assert get_running(world)["web-celery-1"].image_id == image_id(2)


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_rollback_names_a_worker_that_it_stops(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_options() | {"process": {}})
    await up(world, build_options())
    note = (await world.call("DELETE", "/web/deploy"))["note"]
    assert note == "celery is not a worker of version 1, so it stops until you run `up` again"


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_scaling_in_never_leaves_only_a_replica_that_is_down(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_scaled_options(2))
    pool = world.controllers["web"].pool
    engine = world.engines["web"]
    with patch.object(engine, "refuse", lambda _: "not now"):
        for container in [*engine.running.values()]:
            if container.identity.hostname.endswith("-1"):
                engine.terminate(container, "killed by SIGKILL")
        await world.settle()
        for process, advice in (("web", "rm HOSTNAME"), ("celery", "scale web.celery=0")):
            with pytest.raises(BadRequestError, match=advice) as refusal:
                await pool.scale(process, 1)
            assert refusal.value.code is ErrorCode.LAST_HEALTHY_REPLICA
        await world.settle()
        assert get_running(world).keys() == {"web-2", "web-celery-2"}

        await up(world, build_scaled_options(1))
        assert get_running(world).keys() == {"web-2", "web-celery-2"}
        assert [replica.hostname for replica in (*pool.replica_set.members(), *pool.replica_set.workers)] == [
            "web-2",
            "web-celery-2",
        ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hostnames", "remaining"), [(["web-1"], ["web-2"]), (["web-2"], ["web-1"]), ([], [])]
)
@pytest.mark.virtual_time
async def test_last_healthy_replica_is_removed_only_on_request(
    world: ControlPlaneRig, hostnames: list[str], remaining: list[str]
) -> None:
    await world.start("", backend="docker")
    await up(world, build_options() | {"replicas": 3})
    pool = world.controllers["web"].pool
    engine = world.engines["web"]
    with patch.object(engine, "refuse", lambda _: "not now"):
        (first,) = (one for one in engine.running.values() if one.identity.hostname == "web-1")
        engine.terminate(first, "killed by SIGKILL")
        await world.settle()
        assert await pool._replica_manager.resize(1, sampled_size=3) == -1
        assert await pool._replica_manager.resize(1, sampled_size=2) == 0
        assert [*await pool.remove(2 - len(remaining), hostnames)] == remaining


@pytest.mark.virtual_time
async def test_same_service_in_another_order_is_no_change(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_options(Env=["A=1", "B=2"]))
    labels = {"team": "shop", "com.docker.compose.config-hash": "other"}
    status, result = await up(world, build_options(Env=["B=2", "A=1"], Labels=labels))
    assert (status, result["changes"]) == (200, [])
    assert get_running(world)["web-1"].number == 1


@pytest.mark.virtual_time
async def test_another_build_with_the_same_content_is_no_change(world: ControlPlaneRig) -> None:
    def build_with_content(build: int, content: str) -> dict[str, Any]:
        options = build_options(build, build + 1)
        for table in (options, options["process"]["celery"]):
            table["container-template"][CONTENT_DIGEST_KEY] = content
        return options

    await world.start("", backend="docker")
    await up(world, build_with_content(1, "first"))
    await up(world, build_with_content(3, "first"))
    assert get_images(world) == {"web-1": image_id(1), "web-celery-1": image_id(2)}

    await up(world, build_with_content(5, "second"))
    assert get_images(world) == {"web-1": image_id(5), "web-celery-1": image_id(6)}


@pytest.mark.virtual_time
async def test_secrets_appear_in_no_report(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    shown = [await up(world, build_options())]
    changed = build_options(Env=[f"PASSWORD={SECRET}2", "PATH=/bin"])
    shown += [await up(world, changed, "?check=true"), await up(world, changed)]
    paths = ("", "/web/versions", "/web/replicas", "/web/deploy", "/web/env")
    reports = {path: await world.call("GET", path) for path in paths}
    rollback = await world.call("DELETE", "/web/deploy")
    labels = [version.to_label() + repr(version) for version in get_running(world).values()]
    assert SECRET not in json.dumps([shown, reports, rollback, labels, repr(world.log)])
    assert "variable PASSWORD changed" in json.dumps(reports["/web/versions"])
    assert {"name": "PASSWORD", "source": "the container template", "process": "celery"} in reports[
        "/web/env"
    ]["variables"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "code"),
    [
        ({"image": "shop:1"}, ErrorCode.CONFLICTING_OPTIONS),
        ({"volume": ["data:/data"]}, ErrorCode.CONFLICTING_OPTIONS),
        ({"upstream": ["http://elsewhere"]}, ErrorCode.CONFLICTING_OPTIONS),
        ({"process": {"a": {"command": "work", "memory": "1g"}}}, ErrorCode.CONFLICTING_OPTIONS),
        ({"container-template": {"Config": {"Env": [SECRET]}}}, ErrorCode.INVALID_OPTION),
        ({"container-template": SECRET}, ErrorCode.INVALID_OPTION),
        ({"container-template": make_inspect_data() | {"Image": SECRET}}, ErrorCode.INVALID_OPTION),
        ({"process": {"a": {"container-template": [make_inspect_data()]}}}, ErrorCode.INVALID_OPTION),
        ({"container-template": None, "image": "shop:1"}, ErrorCode.MISSING_OPTION),
    ],
)
@pytest.mark.virtual_time
async def test_rejects_bad_options(world: ControlPlaneRig, extra: dict[str, Any], code: ErrorCode) -> None:
    await world.start("", backend="docker")
    status, message = await up(world, build_options() | extra)
    assert (status, world.last_error_code) == (400, code)
    assert SECRET not in message
    assert "web" not in world.running_images()


@pytest.mark.virtual_time
async def test_deploy_changes_variables_but_not_the_image(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_options())
    status, _ = await world.admin_request("POST", "/lb/services/web/deploy", {"image": "other:1"})
    assert (status, world.last_error_code) == (400, ErrorCode.CONFLICTING_OPTIONS)
    await world.call("POST", "/web/deploy", {"env": {"PASSWORD": "new"}})
    await world.settle()
    assert {version.spec.all_variables["PASSWORD"] for version in get_running(world).values()} == {"new"}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_container_is_kept_until_its_version_or_its_replica_goes(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_options())
    with (
        patch.object(ServiceBackend, "suspend", autospec=True, side_effect=ServiceBackend.stop) as suspend,
        patch.object(ServiceBackend, "discard") as discard,
        patch.object(ServiceBackend, "discard_instance") as discard_instance,
    ):
        await up(world, build_options(3, 4))
        replaced = {call.args[1] for call in suspend.call_args_list}
        assert len(replaced) == 2
        assert {call.args[0] for call in discard_instance.call_args_list} == replaced
        suspend.reset_mock()

        engine = world.engines["web"]
        for container in [*engine.running.values()]:
            engine.terminate(container, "killed by SIGKILL")
        await world.settle()
        assert suspend.call_count == len(engine.running) == 2

        await world.controllers["web"].pool.scale("celery", 0)
        await world.restart("stop", backend="docker")
        assert [call.args[1].identity.hostname for call in suspend.call_args_list[2:]] == ["web-1"]
        assert [call.args[0].hostname for call in discard.call_args_list] == ["web-celery-1"]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["start-first", "stop-first"])
@pytest.mark.parametrize("broken", ["web", "celery"])
@pytest.mark.virtual_time
async def test_a_failed_deployment_resumes_the_old_containers(
    world: ControlPlaneRig, order: str, broken: str
) -> None:
    await world.start("", backend="docker")
    await up(world, build_options() | {"update-order": order})
    originals = set(world.engines["web"].running)

    start = ServiceBackend.start
    stop = ServiceBackend.stop
    kept: dict[str, Instance] = {}
    resumed: set[str] = set()

    async def start_or_resume(backend: ServiceBackend, instance: Instance) -> None:
        if (instance.version.number, instance.identity.process) == (2, broken):
            await asyncio.sleep(30)  # The other process type has switched by now.
            raise BackendError("it is broken")
        for old in list(kept.values()):
            if (old.identity, old.version.number) == (instance.identity, instance.version.number):
                resumed.add(kept.pop(old.id).id)
        await start(backend, instance)

    async def suspend(backend: ServiceBackend, instance: Instance, grace: float) -> None:
        await stop(backend, instance, grace)
        kept[instance.id] = instance

    async def discard(backend: ServiceBackend, instance: Instance) -> None:
        kept.pop(instance.id, None)

    with patch.multiple(ServiceBackend, start=start_or_resume, suspend=suspend, discard_instance=discard):
        await up(world, build_options(3, 4) | {"update-order": order})

    assert get_images(world) == {"web-1": image_id(1), "web-celery-1": image_id(2)}
    assert originals <= resumed | set(world.engines["web"].running)
    assert not kept


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_replaced_container_outlives_a_restart_during_the_deployment(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_options() | {"update-order": "stop-first"})
    engine = world.engines["web"]
    original = world.controllers["web"].pool.replica_set.members()[0].instances[0].id

    async def suspend(backend: ServiceBackend, instance: Instance, grace: float) -> None:
        if instance.id in engine.running:
            engine.terminate(engine.containers[instance.id], "stopped")

    async def discard(backend: ServiceBackend, instance: Instance) -> None:
        await backend.stop(instance, 0)

    with patch.multiple(ServiceBackend, suspend=suspend, discard_instance=discard):
        with patch.object(engine, "never_ready", lambda container: container.version.number == 2):
            options = build_options(3, 4) | {"update-order": "stop-first"}
            body = {"file": "compose.yaml", "services": {"web": {"options": options}}}
            await world.admin_request("PUT", "/lb/projects/shop", body)
            await asyncio.sleep(5)
            await world.restart("kill", backend="docker")
            await asyncio.sleep(5)
            assert original in engine.containers.keys() - engine.running.keys()

        await world.settle()
        assert get_images(world) == {"web-1": image_id(3), "web-celery-1": image_id(4)}
        assert original not in engine.containers


@pytest.mark.virtual_time
async def test_a_restart_keeps_the_container_of_a_start_first_replica(world: ControlPlaneRig) -> None:
    await world.start("", backend="docker")
    await up(world, build_options() | {"update-order": "start-first"})
    with patch.object(ServiceBackend, "suspend", autospec=True, side_effect=ServiceBackend.stop) as suspend:
        await world.controllers["web"].pool.restart("web-1")
        await world.settle()
    assert [call.args[1].identity.hostname for call in suspend.call_args_list] == ["web-1"]
    assert "web-1" in get_running(world)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stop", "kill", "reboot"])
@pytest.mark.virtual_time
async def test_only_up_retries_a_failed_deployment(world: ControlPlaneRig, how: str) -> None:
    await world.start("", backend="docker")
    await up(world, build_options())
    start = ServiceBackend.start

    async def start_first_version(backend: ServiceBackend, instance: Instance) -> None:
        if instance.version.number > 1:
            raise BackendError("it is broken")
        await start(backend, instance)

    with patch.object(ServiceBackend, "start", start_first_version):
        await up(world, build_options(3, 4))
    await world.restart(how, backend="docker")
    await world.settle()
    assert get_images(world) == {"web-1": image_id(1), "web-celery-1": image_id(2)}
    await up(world, build_options(3, 4))
    assert get_images(world) == {"web-1": image_id(3), "web-celery-1": image_id(4)}


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_deployment_replaces_a_worker_that_compose_has_stopped(world: ControlPlaneRig) -> None:
    options = build_options()
    service = {"name": "celery", "config_hash": "", "image_digest": ""}
    options["process"]["celery"]["container-template"][COMPOSE_SERVICE_KEY] = service
    await world.start("", backend="docker")
    await up(world, options)
    reason = describe_stop_signal(15)
    start = ServiceBackend.start

    async def start_unless_stopped(backend: ServiceBackend, instance: Instance) -> None:
        while instance.version.number == 1:
            instance.report_start_delay(reason)
            await asyncio.sleep(1)
        await start(backend, instance)

    with patch.object(ServiceBackend, "start", start_unless_stopped):
        (worker,) = world.controllers["web"].pool.replica_set.workers
        worker.down_count = 1
        worker.instances[0].terminating.set_result(reason)
        await asyncio.sleep(60)
        assert is_waiting_for_user(worker)
        assert not worker.is_recovering
        await up(world, build_options(3, 4))
    assert get_images(world) == {"web-1": image_id(3), "web-celery-1": image_id(4)}
