"""Release commands and `/lb/jobs`, in virtual time. A job's command is the number of seconds that it runs."""

from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.service_spec import ServiceSpec, ServiceVersion
from loadbalancer.fleet.model.job_streams import LEASE_SECONDS
from loadbalancer.fleet.model.options import PoolOptions
from loadbalancer.platform.deploy.preparation import plan_commands
from loadbalancer.platform.jobs import runner as jobs
from loadbalancer.platform.state.deployment import RollbackCause
from loadbalancer.routing.snapshot import Snapshot
from tests.support.control.rig import ControlPlaneRig, service_table
from tests.support.fleet.fakes import advance_time, make_options

SHOP = service_table("shop", release_command="5")
JOBS = "/lb/services/shop/jobs"


def list_releases(world: ControlPlaneRig) -> list[int]:
    return [job.version.number for job in world.migrations if job.name == "release"]


async def list_states(world: ControlPlaneRig) -> list[str]:
    return [job["state"] for job in (await world.call("GET", "/shop/jobs"))["jobs"]]


@pytest.mark.parametrize(
    ("files", "configured", "expected"),
    [
        ("new", "migrate", ["install", "seed", "migrate"]),
        ("built", "migrate", ["seed", "migrate"]),
        ("", "", ["seed", "from procfile"]),
    ],
)
def test_commands_are_planned_in_order(files: str, configured: str, expected: list[str]) -> None:
    def make_snapshot(_: Any) -> Snapshot:
        raise NotImplementedError

    release = configured or None
    options = make_options(PoolOptions(make_snapshot), build_command="install", release_command=release)
    version = ServiceVersion(spec=ServiceSpec(files=files, release_command="from procfile"))
    assert [request.command for request in plan_commands(options, version, "seed", {"built"})] == expected


@pytest.mark.smoke
@pytest.mark.virtual_time
async def test_release_runs_once_for_each_new_version(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "bake": 0})
    await world.settle()
    await world.apply(service_table("shop", release_command="5", env=["A=1"]))
    await world.settle()
    assert list_releases(world) == [1, 2, 3]
    await world.call("DELETE", "/shop/deploy")
    await world.settle()
    await world.call("POST", "/shop/replicas/shop-1/restart")
    for how in ("stop", "kill", "takeover"):
        await world.restart(how)
        await world.settle()
    assert (list_releases(world), world.running_images()) == ([1, 2, 3], {"shop": ["shop:2"]})


@pytest.mark.virtual_time
async def test_failed_release_changes_nothing(world: ControlPlaneRig) -> None:
    await world.start(SHOP)
    replicas = {*world.engines["shop"].running}
    await world.call("POST", "/shop/deploy", {"image": "shop:2", "before_timeout": 1})
    await world.settle()
    deployment = await world.call("GET", "/shop/deploy")
    assert deployment["cause"] == RollbackCause.PREPARATION_FAILED
    assert "--release-command" in deployment["reason"]
    assert (await world.call("GET", f"/shop/jobs/{deployment['jobs'][0]}"))["state"] == "timed-out"
    assert {*world.engines["shop"].running} == replicas


@pytest.mark.parametrize("how", ["stop", "kill", "takeover"])
@pytest.mark.virtual_time
async def test_interrupted_release_is_reported_and_not_repeated(world: ControlPlaneRig, how: str) -> None:
    await world.start(SHOP)
    await world.call("POST", "/shop/deploy", {"image": "shop:2"})
    await advance_time(1)
    await world.restart(how)
    await world.settle()
    assert (await world.call("GET", "/shop/deploy"))["cause"] == RollbackCause.SHUTDOWN
    assert (list_releases(world), world.running_images()) == ([1, 2], {"shop": ["shop:1"]})


@pytest.mark.virtual_time
async def test_skipped_before_command_is_noted(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop", before="0"))
    assert "release-command" in (await world.call("POST", "/shop/deploy", {"bake": 0}))["note"]
    await world.settle()
    assert "note" not in await world.call("POST", "/shop/deploy", {"before": "0"})
    assert len(world.logged(LogCode.BEFORE_COMMAND_SKIPPED)) == 1


@pytest.mark.virtual_time
async def test_build_command_is_refused_for_containers(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    table = {"service": {"shop": {"image": "shop:1", "build-command": "make"}}}
    status, message = await world.admin_request("PUT", "/lb/services", table)
    assert (status, world.last_error_code) == (400, ErrorCode.UNSUPPORTED_BY_BACKEND)
    assert "build-command" in message


@pytest.mark.virtual_time
async def test_jobs_are_limited(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    body = {"command": ["60"]}
    ids = [(await world.call("POST", "/shop/jobs", body))["id"] for _ in range(jobs.MAX_RUNNING_JOBS)]
    status, _ = await world.admin_request("POST", JOBS, body)
    assert (status, world.last_error_code) == (409, ErrorCode.TOO_MANY_JOBS)
    assert (await world.call("DELETE", f"/shop/jobs/{ids[0]}"))["state"] == "cancelled"
    for _ in range(jobs.MAX_FINISHED_JOBS):
        await world.call("POST", "/shop/jobs", {"command": ["0"]})
        await advance_time(1)
    await advance_time(60)
    assert await list_states(world) == ["succeeded"] * jobs.MAX_FINISHED_JOBS
    status, _ = await world.admin_request("GET", f"{JOBS}/{ids[0]}")
    assert (status, world.last_error_code) == (404, ErrorCode.UNKNOWN_JOB)
    assert world.running_images() == {"shop": ["shop:1"]}


@pytest.mark.virtual_time
async def test_refused_requests_start_nothing(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    invalid: list[dict[str, Any]] = [{}, {"command": []}, {"command": [""]}, {"command": ["a\0"]}]
    invalid += [{"command": "1"}, {"command": ["1"], "timeout": 0}, {"command": ["1"], "user": "root"}]
    for path in ("/lb/jobs", "/lb/run"):
        for body in invalid:
            status, _ = await world.admin_request("POST", path, body)
            assert (status, world.last_error_code) == (400, ErrorCode.INVALID_PARAMETER), body
    for path in ("/lb/jobs", "/lb/run", "/lb/run/run-1/input", "/lb/run/run-1/control"):
        for headers in ({"Origin": "https://other.example"}, {"Sec-Fetch-Site": "cross-site"}):
            sent: list[Any] = []
            await world.send("POST", path, {"command": ["1"]}, sent, headers)
            assert sent[0]["status"] == 403
    assert world.migrations == []


@pytest.mark.virtual_time
async def test_silent_client_ends_its_command(world: ControlPlaneRig) -> None:
    await world.start(service_table("shop"))
    response = world.send("POST", "/lb/run", {"command": ["9999"]}, [])
    await advance_time(LEASE_SECONDS - 5)
    [job] = world.controllers["shop"].service.jobs.jobs
    await world.call("POST", f"/shop/run/{job.id}/control", {})
    await advance_time(LEASE_SECONDS - 5)
    assert await list_states(world) == ["running"]
    await advance_time(10)
    assert (await list_states(world), response.done()) == (["cancelled"], True)


def test_output_is_bounded() -> None:
    output = jobs.JobOutput()
    output.extend([str(number) for number in range(5000)])
    assert (output.count, len(output.read(0)), output.read(4998)) == (5000, 1000, ["4998", "4999"])
    assert output.read(10**30) == []
    output.extend(["x" * 60_000] * 10)
    assert len(output.read(0)) == jobs.MAX_OUTPUT_CHARS // 60_000
