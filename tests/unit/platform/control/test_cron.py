"""Cron jobs and Procfiles from the configuration file to the admin API."""

import io
import tarfile
from typing import IO, Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceVersion
from tests.support.control.rig import ControlPlaneRig, ServiceBackend, service_table
from tests.support.fleet.fakes import advance_time

SHOP = service_table("shop", **{"heartbeat-interval": 10})


def cron_table(body: str = 'schedule = "* * * * *"\ncommand = "5"', name: str = "sweep") -> str:
    return f"{SHOP}[service.shop.cron.{name}]\n{body}\n"


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_failure_is_reported_everywhere_until_a_success(world: ControlPlaneRig) -> None:
    await world.start(cron_table('schedule = "@yearly"\ncommand = "50"\ntimeout = 2'))
    events: list[Any] = []
    world.controllers["shop"].events.sinks.append(events.append)
    id = (await world.call("POST", "/shop/cron/sweep/run"))["id"]
    for name, code in (("sweep", ErrorCode.CRON_JOB_RUNNING), ("other", ErrorCode.UNKNOWN_CRON_JOB)):
        await world.admin_request("POST", f"/lb/services/shop/cron/{name}/run")
        assert world.last_error_code is code
    await advance_time(10)
    assert [(event["name"], event["status"]) for event in events] == [("sweep", "timed-out")]
    assert len(world.logged(LogCode.CRON_FAILED)) == 1
    metrics = world.lb.directory.services["shop"].metrics.registry
    assert metrics.get_sample_value("lb_cron_runs_total", {"name": "sweep", "status": "timed-out"}) == 1
    assert metrics.get_sample_value("lb_cron_failing", {"name": "sweep"}) == 1

    await world.restart("takeover")
    (problem,) = (await world.call("GET", "/shop/status"))["problems"]
    assert (problem["level"], id in problem["remedy"]) == ("warn", True)
    await world.apply(cron_table('schedule = "@yearly"\ncommand = "1"'))
    await world.settle()
    await world.call("POST", "/shop/cron/sweep/run")
    await advance_time(5)
    (job,) = (await world.call("GET", "/shop/cron"))["jobs"]
    assert (job["problem"], job["last_run"]["status"], job["last_run"]["version"]) == (None, "succeeded", 2)
    assert len(world.logged(LogCode.CRON_SUCCEEDED)) == 1


@pytest.mark.virtual_time
async def test_jobs_belong_to_the_version(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    assert "cron" not in world.engines["shop"].saved_state
    await world.apply(cron_table())
    await world.settle()
    await advance_time(60)
    assert {job.version.number for job in world.migrations} == {2}
    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    count = len(world.migrations)
    await advance_time(70)
    assert ((await world.call("GET", "/shop/cron"))["jobs"], len(world.migrations)) == ([], count)


@pytest.mark.virtual_time
async def test_service_may_have_only_cron_jobs(world: ControlPlaneRig) -> None:
    await world.start(
        '[service.tasks]\nimage = "tasks:1"\n[service.tasks.cron.a]\nschedule = "* * * * *"\ncommand = "1"\n'
    )
    await advance_time(60)
    assert (len(world.migrations), world.running_images()) == (1, {})
    status = await world.call("GET", "/tasks/status")
    assert (status["level"], status["problems"]) == ("good", [])


@pytest.mark.virtual_time
async def test_invalid_table_is_rejected_by_its_key(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    valid = {"schedule": "@daily", "command": "1"}
    changes: list[dict[str, Any]] = [
        *({"schedule": text} for text in ("61 * * * *", "* * * * * *", "0 0 30 2 *", "@reboot", "", 5, None)),
        *({"timezone": text} for text in ("Mars/Olympus", "../etc/passwd", "Europe", "")),
        *({"command": text} for text in ("", "'", None)),
        {"timeout": -1},
        {"shedule": "@daily"},
    ]
    cases: list[tuple[Any, str]] = [
        ({"a": {key: value for key, value in (valid | change).items() if value is not None}}, f"cron.a.{key}")
        for change in changes
        for key in change
    ]
    cases += [({"A b": valid}, "cron.A b"), (valid, "cron"), ({f"j{n}": valid for n in range(65)}, "64")]
    for tables, key in cases:
        body = {"service": {"shop": {"image": "shop:2", "cron": tables}}}
        status, message = await world.admin_request("PUT", "/lb/services", body)
        assert (status, key in message) == (400, True), (tables, message)
    assert world.running_images() == {"shop": ["shop:1"]}


PROCFILES = {
    "shop:1": b"web: serve\nworker: work\n",
    "shop:2": b"web: serve 2\nclock: tick\n",
    "shop:3": b"web serve\n",
}


@pytest.fixture
def _images(monkeypatch: pytest.MonkeyPatch) -> None:
    async def copy(_: ServiceBackend, version: ServiceVersion, path: str, archive: IO[bytes]) -> str | None:
        if (data := PROCFILES.get(version.spec.image)) is None:
            return None
        member = tarfile.TarInfo(path)
        member.size = len(data)
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.addfile(member, io.BytesIO(data))
        return path

    monkeypatch.setattr(ServiceBackend, "copy_from_image", copy)


@pytest.mark.slow
@pytest.mark.usefixtures("_images")
@pytest.mark.virtual_time
async def test_each_version_runs_its_own_procfile(world: ControlPlaneRig) -> None:
    async def list_commands() -> list[str]:
        await world.settle()
        await advance_time(10)
        return sorted(
            container.version.spec.for_process(container.identity.process).command.partition("exec ")[2][:-1]
            for container in world.engines["shop"].running.values()
        )

    text = service_table("shop", procfile="Procfile")
    await world.start(text)
    assert await list_commands() == ["serve", "work"]
    await world.apply(text + "[service.shop.process.worker]\nreplicas = 2\n")
    assert await list_commands() == ["serve", "work", "work"]
    await world.apply(text)
    assert await list_commands() == ["serve", "work"]
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    assert await list_commands() == ["serve 2", "tick"]
    for image, code in (("shop:3", ErrorCode.INVALID_PROCFILE), ("shop:4", ErrorCode.PROCFILE_NOT_FOUND)):
        await world.admin_request("POST", "/lb/services/shop/deploy", {"image": image})
        assert world.last_error_code is code
    await world.apply(text + 'env = ["A=1"]\n')
    await world.restart("kill")
    assert await list_commands() == ["serve 2", "tick"]
    await world.call("DELETE", "/shop/deploy?version=1")
    assert await list_commands() == ["serve", "work"]
    assert (await world.call("GET", "/shop/versions"))["drift"] == ["env.A"]
