"""Several load balancers on one fleet: one is active, the others stand by and take over."""

import json
import os
import shutil
import signal
import time
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from loadbalancer.api.log_codes import LogCode
from tests.support import agent
from tests.support.agent_client import send_command
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.docker.engine_recorder import EngineRecorder
from tests.support.docker.standby import get_health, run_leader_and_standby
from tests.support.election import extend_election_timeouts
from tests.support.harness import LoadBalancer, eventually
from tests.support.load import background_load
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY
from tests.support.workers import get_worker_pids

pytestmark = pytest.mark.usefixtures("images")

TOKEN = {"Authorization": "Bearer sesame"}

DISCONNECTED_STANDBY_SCRIPT = """
import os, runpy
from loadbalancer.platform.standby.leader_client import LeaderClient

async def follow(self, holder, follow=LeaderClient.follow):
    return "no route" if os.path.exists({cut!r}) else await follow(self, holder)

LeaderClient.follow = follow
runpy.run_module("loadbalancer", run_name="__main__")
"""
"""A load balancer that does not reach the active one while a file exists."""


def kill_task(lb: LoadBalancer, folder: Path, name: str) -> None:
    """Kill a task, and wait until the log names it. The agent of the load balancer is in the folder."""
    mark = lb.mark()
    assert send_command(folder, lb.process.pid, f"cancel {name}"), name
    eventually(lambda: any(name in str(record) for record in lb.records[mark:]), f"the log names {name!r}")


def list_started_containers(fleet: str, since: float) -> list[str]:
    """Return the names of the containers that the engine has started, by its own log of events."""
    log = docker(
        *("events", "--since", f"{since:.3f}", "--until", f"{time.time():.3f}", "--format", "{{json .}}"),
        *("--filter", f"label=loadbalancer.fleet={fleet}", "--filter", "event=start"),
    )
    return [json.loads(line)["Actor"]["Attributes"]["name"] for line in log.splitlines()]


def requests_by_replica(lb: LoadBalancer) -> dict[str, int]:
    replicas = lb.call("GET", "/lb/replicas", headers=TOKEN).json["message"]["replicas"]
    return {replica["hostname"]: replica["requests"] for replica in replicas}


def test_standby_routes_identically_and_forwards_changes(fleet: str) -> None:
    with run_leader_and_standby(fleet, env={"LB_ADMIN_TOKEN": "sesame"}) as (active, other):
        assert get_health(active) == "serving (active)"
        names = [*active.names, f"{fleet}-x"]
        added = other.call("POST", "/add", {"n": 1, "hostnames": names[2:]}, TOKEN)
        assert added.json["message"] == {"N": 3, "replicas": names}
        assert active.members() == other.members() == names
        assert other.call("POST", "/add", {"n": 1}).status == 401
        assert other.call("POST", "/add", {"n": 1}, {"Authorization": "Bearer wrong"}).status == 401
        assert other.call("POST", "/add", {"n": 0}, TOKEN).status == 400
        assert other.call("GET", "/lb/metrics").status == 401
        assert other.call("GET", "/lb/metrics", headers=TOKEN).status == 200
        keys = [{"X-Request-Id": str(number)} for number in range(60)]
        for headers in keys:
            assert active.call("GET", "/home", headers=headers).status == 200
        before = requests_by_replica(active)
        for headers in keys:
            assert other.call("GET", "/home", headers=headers).status == 200
        eventually(
            lambda: requests_by_replica(active) == {name: 2 * count for name, count in before.items()},
            "the same keys reach the same replicas, and the active one counts them",
        )


@pytest.mark.sampled
@pytest.mark.parametrize("options", [("--lane", "asgi"), ("--workers", "2")], ids=["asgi", "workers"])
def test_failover_fails_no_request(fleet: str, options: tuple[str, ...]) -> None:
    with run_leader_and_standby(fleet, *options) as (active, other):
        before, orphans = active.container_ids(), get_worker_pids(active)
        with background_load(other.request_status) as statuses:
            active.process.kill()
            other.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            enough = len(statuses) + 20
            eventually(lambda: len(statuses) >= enough, "requests go on")
        for pid in orphans:  # They would go on for half a minute.
            os.kill(pid, signal.SIGKILL)
        assert set(statuses) == {200}
        assert other.container_ids() == before


def test_deposed_leader_changes_nothing(fleet: str, tmp_path: Path) -> None:
    with (
        EngineRecorder(tmp_path, "first", "second") as recorder,
        run_leader_and_standby(fleet, recorder=recorder, detects_stalls=True) as (active, other),
    ):
        victim, before = active.names[0], active.container_ids()
        started_at, until = time.time(), len(recorder.changes())
        with background_load(other.request_status) as statuses:
            active.process.send_signal(signal.SIGSTOP)
            docker("kill", victim)  # The one that stands still would start it again, if it could.
            other.wait_for(LogCode.LEADERSHIP_ACQUIRED)
            eventually(lambda: other.state()[victim]["state"] == "up", "it serves again")
            active.process.send_signal(signal.SIGCONT)
            active.wait_for(LogCode.LEADERSHIP_LOST)
            eventually(lambda: get_health(active) == "serving (standby)", "it stands by")
        assert set(statuses) == {200}
        assert (list_started_containers(fleet, started_at), other.container_ids()) == ([victim], before)
        assert {change.caller for change in recorder.changes()[until:]} == {"second"}


@pytest.mark.long
def test_standby_tasks_restart_after_failure(fleet: str, tmp_path: Path) -> None:
    """The other tasks of a load balancer are in `tests/e2e/lifecycle/test_task_cancellation.py`."""
    shutil.copy(agent.__file__, tmp_path / "sitecustomize.py")
    env = {"PYTHONPATH": str(tmp_path), "AGENT": str(tmp_path)}
    with (
        run_leader_and_standby(fleet, env=env) as (active, standby),
        background_load(standby.request_status) as statuses,
    ):
        for lb in (active, standby):
            for name in ("election", "leader connection", "fallback discovery", "peer server"):
                kill_task(lb, tmp_path, name)
        active.kill()
        eventually(lambda: get_health(standby) == "serving (active)", "the other one takes over")
        assert set(statuses) == {200}


@pytest.mark.long  # `test_static_files.py` also deploys with a standby, which then takes over.
def test_deployment_and_shutdown_fail_no_request(
    fleet: str,
) -> None:
    with run_leader_and_standby(fleet) as (active, other):
        with background_load(active.request_status) as first, background_load(other.request_status) as second:
            assert other.call("POST", "/lb/deploy", {"bake": 0.1}).status == 202
            done = ("GET", "/lb/deploy")
            eventually(lambda: other.call(*done).json["message"]["state"] == "done", "it is deployed")
        assert set(first) | set(second) == {200}
        assert {replica["version"] for replica in other.state().values()} == {2}
        before = active.container_ids()
        with background_load(other.request_status) as statuses:
            assert active.stop() == 0
            other.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        assert set(statuses) == {200}
        assert other.container_ids() == before
        assert other.stop() == 0
        assert list_containers(fleet) == []
        assert docker("volume", "ls", "--quiet", "--filter", f"label=loadbalancer.fleet={fleet}") == ""


@pytest.mark.long
def test_applied_service_survives_failover(fleet: str) -> None:
    name = f"{fleet.lower()}-late"
    table = {"path": "/late", "strip-path": True, "replicas": 1, "env": {"SECRET": "kept"}}
    with run_leader_and_standby(fleet) as (first, second):
        applied = second.call("PUT", "/lb/services", {"service": {name: table}})
        assert applied.json["message"]["changes"] == [f"{name}: comes"]
        eventually(
            lambda: second.request_status(path="/late/home") == 200, "the one that stands by serves it"
        )
        (before,) = list_containers(f"{fleet}.{name}")
        first.kill()
        eventually(lambda: get_health(second) == "serving (active)", "the second one has taken over")
        assert second.request_status(path="/late/home") == 200
        assert list_containers(f"{fleet}.{name}") == [before]
        place = f"/lb/services/{name}/deploy"
        assert second.call("POST", place, {"bake": 0}).status in (200, 202)
        eventually(lambda: second.call("GET", place).json["message"]["state"] == "done", "it is deployed")
        eventually(lambda: len(list_containers(f"{fleet}.{name}")) == 1, "the former container is gone")
        (after,) = list_containers(f"{fleet}.{name}")
        assert "SECRET=kept" in docker("inspect", "--format", "{{.Config.Env}}", after)
    assert list_containers(f"{fleet}.{name}") == []
    remove_fleet_state(f"{fleet}.{name}")


@pytest.mark.long  # `tests/unit/platform/standby/test_fallback_discovery.py` has the rule.
@pytest.mark.parametrize("options", [(), ("--workers", "2")], ids=["alone", "workers"])
def test_disconnected_standby_discovers_replicas(
    fleet: str, tmp_path: Path, options: tuple[str, ...]
) -> None:
    cut = tmp_path / "cut"
    cut.touch()
    disconnected = DockerBalancer(fleet, "--standby", *options, replicas=0)
    disconnected.replace_program("-c", DISCONNECTED_STANDBY_SCRIPT.format(cut=str(cut)))
    with DockerBalancer(fleet, "--standby") as active, disconnected:
        disconnected.wait_for(LogCode.LEADER_SYNC_FAILED)
        eventually(lambda: disconnected.request_status() == 200, "it has found the replicas")
        assert active.call("POST", "/lb/deploy", {"bake": 0}).status == 202
        active.wait_for(LogCode.DEPLOYMENT_DONE)
        eventually(lambda: list_containers(fleet) == active.names, "the former containers are gone")
        eventually(lambda: disconnected.request_status() == 200, "it has found the new ones")
        with background_load(disconnected.request_status) as statuses:
            cut.unlink()
            eventually(lambda: any(requests_by_replica(active).values()), "it follows again, and reports")
        assert set(statuses) == {200}


@pytest.mark.long
def test_standby_options_are_deployed_and_survive_takeover(fleet: str) -> None:
    first = extend_election_timeouts(DockerBalancer(fleet, "--standby", replicas=1))
    first.change("loadbalancer.platform.deploy.deployer", DEFAULT_BAKE_SECONDS=0)
    second = extend_election_timeouts(DockerBalancer(fleet, "--standby", "--env", "MARK=two", replicas=0))
    with first, second:
        assert first.wait_for(LogCode.CONFIG_APPLIED)["changes"] == ["default: env"]
        first.wait_for(LogCode.DEPLOYMENT_DONE)
        before = first.container_ids()
        assert first.stop() == 0
        second.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        assert second.container_ids() == before
        assert second.call("GET", "/lb/deploy").json["message"]["id"] == 1


@pytest.mark.long
def test_middleware_and_maintenance_survive_takeover(fleet: str) -> None:
    def outcomes(lb: LoadBalancer) -> list[int]:
        return [lb.call("GET", "/home", None, headers).status for headers in ({}, ANN_CREDENTIALS)]

    with run_leader_and_standby(fleet, "--basic-auth", ANN_ENTRY) as (first, second):
        assert outcomes(first) == outcomes(second) == [401, 200]
        assert second.call("POST", "/lb/pause", {"maintenance": True}).status == 200
        assert outcomes(first) == outcomes(second) == [401, 503]
        first.kill()

        def has_taken_over() -> bool:
            assert outcomes(second) == [401, 503]
            return get_health(second) == "maintenance: requests get 503 (active)"

        eventually(has_taken_over, "the second one takes over")
        assert second.call("POST", "/lb/resume").status == 200
        assert outcomes(second) == [401, 200]
