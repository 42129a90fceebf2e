"""Process types, jobs, cron, Procfiles and external servers where they meet, in virtual time."""

import asyncio
import io
import tarfile
import tomllib
from collections import Counter
from typing import IO, Any
from unittest import mock

import pytest

from loadbalancer.admin.auth.access import AdminAccess
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.containers.config import build_labels
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.platform.standby.local_admin import create_local_admin
from loadbalancer.proxy.services.registry import ServiceRegistry
from loadbalancer.telemetry.metrics import ServiceMetrics
from loadbalancer.workers.messages import RotationUpdate
from loadbalancer.workers.rotation_follower import RotationFollower
from tests.support.control.external_servers import A, simulate_network
from tests.support.control.process_types import process_table, running, start, watch_containers
from tests.support.control.rig import ControlPlaneRig, ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

SHOP = service_table("shop", heartbeat_interval=5)
CRON = '[service.shop.cron.sweep]\nschedule = "@yearly"\ncommand = "500"\n'


@pytest.fixture
def _procfile_without_web(monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy(_: ServiceBackend, version: ServiceVersion, path: str, archive: IO[bytes]) -> str:
        added = {"shop:web": b"web: serve\n", "shop:clock": b"clock: tick\n"}.get(version.spec.image, b"")
        data, member = b"mail_out: send\nmail-out: send\n" + added, tarfile.TarInfo(path)
        member.size = len(data)
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.addfile(member, io.BytesIO(data))
        return path

    monkeypatch.setattr(ServiceBackend, "copy_from_image", copy)


@pytest.mark.parametrize(
    ("command", "survivor", "is_killed"), [("tick", ("clock", 2), True), ("crash", ("beat", 1), False)]
)
@pytest.mark.virtual_time
async def test_renamed_stop_first_type_never_overlaps(
    world: ControlPlaneRig, command: str, survivor: tuple[str, int], is_killed: bool
) -> None:
    await start(world, SHOP + process_table("beat", update_order="stop-first"))
    seen = watch_containers(world)
    await world.apply(SHOP + process_table("clock", update_order="stop-first", command=command))
    if is_killed:
        await world.restart("kill")
    await world.settle()
    assert running(world) == {("web", survivor[1]): 1, survivor: 1}
    if command == "tick":
        await world.call("DELETE", "/shop/deploy")
        await world.settle()
        assert running(world) == {("web", 1): 1, ("beat", 1): 1}
    assert max(sum(name != "shop-1" for name in names) for names in seen) == 1


@pytest.mark.usefixtures("_procfile_without_web")
@pytest.mark.virtual_time
async def test_procfile_without_web_gets_no_second_writer(world):
    text = service_table("shop", procfile="Procfile", volume="data:/data")
    await world.start(text)
    await world.settle()
    (process, _), *_ = running(world)

    edited = f"{text}[service.shop.process.{process}]\nreplicas = 2\n"
    await world.admin_request("PUT", "/lb/services", tomllib.loads(edited))
    assert world.last_error_code is ErrorCode.SINGLE_WRITER

    await world.admin_request("PUT", "/lb/services", tomllib.loads(text + process_table("other")))
    assert world.last_error_code is ErrorCode.CONFIRMATION_REQUIRED

    await world.call("PUT", "", tomllib.loads(text + "response-timeout = 90\n"))
    await world.settle()
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})


@pytest.mark.usefixtures("_procfile_without_web")
@pytest.mark.parametrize("line", ["web", "clock"])
@pytest.mark.parametrize(("options", "is_added"), [({}, False), ({"update_order": "start-first"}, True)])
@pytest.mark.virtual_time
async def test_further_line_of_a_procfile_without_web_needs_start_first(world, line, options, is_added):
    text = service_table("shop", procfile="Procfile", volume="data:/data", **options)
    await start(world, text)

    await world.apply(text.replace("shop:1", f"shop:{line}"))
    await world.settle()
    assert ((line, 2) in running(world)) == is_added
    assert ("start-first" in await world.get_config_errors()) != is_added
    assert len(world.logged(LogCode.CONFIG_APPLY_FAILED)) == (not is_added)


@pytest.mark.virtual_time
async def test_stop_first_replicas_are_replaced_in_turn_across_a_kill(world: ControlPlaneRig) -> None:
    await start(world, service_table("shop", replicas=3, update_order="stop-first"))
    seen = watch_containers(world)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 0})
    await advance_time(0.3)
    await world.restart("kill")
    await world.settle()
    assert running(world) == {("web", 2): 3}
    assert {tuple(sorted(names)) for names in seen} == {("shop-1", "shop-2", "shop-3")}


@pytest.mark.virtual_time
async def test_concurrent_requests_for_one_replica_count_do_not_add_up(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    for count in 3, 2:
        body = {"replicas": count}
        await asyncio.gather(*(world.call("POST", "/shop/processes/web/scale", body) for _ in range(2)))
        assert running(world) == {("web", 1): count}


@pytest.mark.usefixtures("_procfile_without_web")
@pytest.mark.virtual_time
async def test_procfile_types_with_similar_names_get_different_hostnames(world: ControlPlaneRig) -> None:
    await start(world, SHOP + 'procfile = "Procfile"\n')
    hostnames = Counter(container.identity.hostname for container in world.engines["shop"].running.values())
    assert hostnames == {"shop-mail-out-1": 1, "shop-mail-out-2": 1}


@pytest.mark.usefixtures("_procfile_without_web")
@pytest.mark.parametrize("rest", ['procfile = "Procfile"\n', CRON, process_table("worker", replicas=0)])
@pytest.mark.virtual_time
async def test_service_that_needs_no_web_replica_is_healthy(world: ControlPlaneRig, rest: str) -> None:
    await start(world, '[service.shop]\nimage = "shop:1"\n' + rest)
    assert (await world.admin_request("GET", "/lb/health"))[0] == 200


@pytest.mark.usefixtures("_procfile_without_web")
@pytest.mark.virtual_time
async def test_standby_is_healthy_if_the_procfile_has_no_web(world: ControlPlaneRig) -> None:
    await start(world, SHOP + 'procfile = "Procfile"\n')
    leader = world.lb.directory.services["shop"]
    assert not leader.switch.snapshot.has_web
    standby = ServiceRegistry([leader.service], world.rng)
    follower = RotationFollower(leader.service.settings, ServiceMetrics(), lambda _: None)
    standby.services["shop"].switch.select(follower.publisher)
    client = create_local_admin(standby, AdminAccess(), mock.Mock(), "standby").test_client()
    for has_web, status in ((False, 200), (True, 503)):
        follower.follow(RotationUpdate(expects_upstream=False, members=[], has_web=has_web))
        assert (await client.get("/lb/health")).status_code == status


@pytest.mark.usefixtures("_procfile_without_web")
@pytest.mark.parametrize("is_procfile_first", [True, False])
@pytest.mark.virtual_time
async def test_procfile_type_cannot_share_hostnames_with_a_service(
    world: ControlPlaneRig, is_procfile_first: bool
) -> None:
    with_procfile, other = SHOP + 'procfile = "Procfile"\n', service_table("shop-mail-out")
    await start(world, with_procfile if is_procfile_first else SHOP + other)
    before = world.running_images()
    result = await world.call("PUT", "", tomllib.loads(with_procfile + other))
    await world.settle()
    assert "shop-mail-out-N" in str(result["failures"])
    assert world.running_images() == before


@pytest.mark.virtual_time
async def test_service_cannot_have_the_name_of_a_job_that_runs(world: ControlPlaneRig) -> None:
    await start(world, service_table("release") + SHOP)
    assert await world.get_config_errors() == ""
    text = service_table("release") + SHOP + 'release-command = "1"\n'
    await world.admin_request("PUT", "/lb/services", tomllib.loads(text))
    assert world.last_error_code is ErrorCode.DUPLICATE_SERVICE


@pytest.mark.virtual_time
async def test_service_with_only_cron_jobs_is_unhealthy_without_a_version(world: ControlPlaneRig) -> None:
    await world.start(service_table("blog"))
    await world.apply(service_table("blog") + '[service.shop]\nimage = "nosuch"\n' + CRON)
    assert (await world.admin_request("GET", "/lb/services/shop/health"))[0] == 503


@pytest.mark.virtual_time
async def test_removing_a_service_stops_its_jobs(world: ControlPlaneRig) -> None:
    other = service_table("blog")
    await world.start(other + SHOP + CRON)
    await world.call("POST", "/shop/cron/sweep/run")
    await world.call("POST", "/shop/jobs", {"command": ["500"]})
    await world.apply(other)
    await world.settle()
    assert world.running_images() == {"blog": ["blog:1"]}


@pytest.mark.virtual_time
async def test_arguments_of_a_job_stay_out_of_its_labels(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/jobs", {"command": ["73519"]})
    (job,) = world.migrations
    assert "73519" not in str(build_labels(job.identity, job.version, "lb"))


@pytest.mark.virtual_time
async def test_release_command_does_not_run_for_external_servers(world: ControlPlaneRig) -> None:
    with simulate_network(world):
        await start(world, f'[service.shop]\nhost = "shop"\nupstream = "http://{A}"\n')
        await world.apply(SHOP + 'release-command = "1"\n')
        await world.settle()
        await world.call("DELETE", "/shop/deploy")
        await world.settle()
        await world.apply(SHOP + 'release-command = "1"\nheartbeat-path = "/up"\n')
        await advance_time(5)
    assert world.controllers["shop"].service.desired.versions[-1].spec.upstream
    assert len(world.migrations) == 1


@pytest.mark.virtual_time
async def test_command_routes_need_the_token_and_the_same_site(world: ControlPlaneRig) -> None:
    token = "t" * 40
    await world.start(SHOP + CRON, admin_token=token)
    changes = ["run", "run/x/input", "run/x/control", "jobs", "cron/sweep/run", "processes/web/scale"]
    routes = [*(("POST", path) for path in changes), ("DELETE", "jobs/x")]
    foreign = {"authorization": f"Bearer {token}", "origin": "https://other.example"}
    cases: list[Any] = [(*route, foreign, 403) for route in routes]
    cases += [(*route, {}, 401) for route in routes]
    cases += [("GET", path, {}, 401) for path in ("jobs", "jobs/x", "cron", "processes")]
    for method, path, headers, status in cases:
        sent: list[Any] = []
        await world.send(method, f"/lb/services/shop/{path}", {"command": ["1"]}, sent, headers)
        assert sent[0]["status"] == status, (method, path)
    assert not world.migrations


@pytest.mark.virtual_time
async def test_environment_of_a_process_type_is_never_reported(world: ControlPlaneRig) -> None:
    await start(world, SHOP + process_table("worker", env=["KEY=secret-1"]))
    events: list[Any] = []
    world.controllers["shop"].events.sinks.append(events.append)
    reports = [await world.apply(SHOP + process_table("worker", env=["KEY=secret-2"], command="crash"))]
    await world.settle()
    paths = ("", "/shop/versions", "/shop/status", "/shop/deploy", "/shop/processes")
    reports += [await world.call("GET", path) for path in paths]
    invalid = {"service": {"shop": {"process": {"worker": {"command": "x", "env": ["=secret-3"]}}}}}
    reports.append(await world.admin_request("PUT", "/lb/services", invalid))
    assert reports[-1][0] == 400
    assert "secret-" not in repr((reports, events, world.log))


@pytest.mark.virtual_time
async def test_last_good_configuration_has_no_environment_of_a_process_type(world: ControlPlaneRig) -> None:
    await world.start('image = "a"\n[process.worker]\ncommand = "work"\nenv = ["KEY=secret"]\n')
    (copy,) = world.file.parent.glob("loadbalancer/config-*.json")
    assert "secret" not in copy.read_text()
    await world.restart("kill", "not toml")
    assert len(world.running_images()["default"]) == 4
