"""Adopting and rolling back a fleet that an earlier release created."""

import json
from pathlib import Path

import pytest

from analysis.chaos.strict_load import StrictLoad
from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.election import extend_election_timeouts
from tests.support.harness import eventually
from tests.support.hot_restart import hot_restart
from tests.support.releases import (
    BEFORE_1_0,
    WITH_HOT_RESTART,
    WITH_SERVICES,
    Installation,
    extract_release,
    sample_releases,
)

pytestmark = pytest.mark.usefixtures("images")


@pytest.mark.parametrize("commit", sample_releases([BEFORE_1_0, *WITH_SERVICES]))
def test_adopts_and_rolls_back_fleet_of_earlier_release(fleet: str, tmp_path: Path, commit: str) -> None:
    def environment(name: str) -> list[str]:
        found: list[str] = json.loads(docker("inspect", "--format", "{{json .Config.Env}}", name))
        return found

    # The harness sets this variable, which old releases ignore. It must not count as an edit.
    env = {"LB_SKEW_WINDOW": ""}
    old = DockerBalancer(fleet, "--drain-timeout", "1", env=env)
    old.wrap("env", "--chdir", str(extract_release(commit, tmp_path)))
    with old:
        assert old.call("POST", "/lb/deploy", {"env": {"MARK": "two"}, "bake": 0}).status == 202
        eventually(lambda: old.call("GET", "/lb/deploy").json["message"]["state"] == "done", "deployed")
        eventually(lambda: list_containers(fleet) == old.names, "the former containers are gone")
        before = old.container_ids()
        old.kill()
        with DockerBalancer(fleet, "--drain-timeout", "1", env=env) as lb:
            assert lb.container_ids() == before
            assert {replica["version"] for replica in lb.state().values()} == {2}
            assert lb.request_status() == 200
            eventually(
                lambda: not list_containers(fleet, label="loadbalancer.record"),
                "the document has replaced the record",
            )
            response = lb.call("DELETE", "/lb/deploy")
            assert response.status == 202, response.body
            eventually(
                lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] == "rolled-back", "it is back"
            )
            eventually(lambda: list_containers(fleet) == lb.names, "the others are gone")
            assert not any("MARK=two" in environment(name) for name in lb.names)


def make_old_load_balancer(fleet: str, folder: Path, commit: str, *options: str) -> DockerBalancer:
    lb = DockerBalancer(fleet, *options)
    lb.wrap("env", "--chdir", str(extract_release(commit, folder)))
    return lb


def deploy(lb: DockerBalancer, mark: str) -> None:
    assert lb.call("POST", "/lb/deploy", {"env": {"MARK": mark}, "bake": 0}).status == 202
    eventually(lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] == "done", "deployed")


def test_deploys_options_changed_during_upgrade(fleet: str, tmp_path: Path) -> None:
    with make_old_load_balancer(fleet, tmp_path, BEFORE_1_0, "--env", "A=1") as old:
        deploy(old, "two")
        old.kill()
        lb = DockerBalancer(fleet, "--env", "A=2", "--tmpfs", "/t")
        lb.change("loadbalancer.platform.deploy.deployer", DEFAULT_BAKE_SECONDS=0)
        with lb:
            lb.wait_for(LogCode.DEPLOYMENT_DONE)
            for id in lb.container_ids().values():
                shown = docker("inspect", "--format", "{{.Config.Env}} {{.HostConfig.Tmpfs}}", id)
                assert all(part in shown for part in ("A=2", "MARK=two", "/t:"))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("commit", sample_releases(WITH_HOT_RESTART[::-1]))
@pytest.mark.parametrize("earlier", ["leader", "standby"])
def test_standby_follows_and_replaces_leader_of_another_release(
    fleet: str, tmp_path: Path, commit: str, earlier: str
) -> None:
    env = {earlier: Installation(commit, tmp_path).env}
    leader = DockerBalancer(fleet, "--standby", replicas=1, env=env.get("leader"))
    standby = DockerBalancer(fleet, "--standby", replicas=0, env=env.get("standby"))
    with extend_election_timeouts(leader), extend_election_timeouts(standby):
        leader.wait_for(LogCode.STANDBY_CONNECTED)
        eventually(lambda: standby.request_status() == 200, "the standby knows the replica")
        with StrictLoad(standby.port) as load:
            # The standby forwards this request, and must then learn the address of the new container.
            deploy(standby, "two")
            eventually(lambda: list_containers(fleet) == leader.names, "the former container is gone")
            ids = leader.container_ids()
            standby.assert_not_logged(LogCode.LEADERSHIP_ACQUIRED)
            leader.assert_not_logged(LogCode.STANDBY_LOST)
            assert leader.stop() == 0
            standby.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        assert [*load.outcomes] == ["200"]
        assert standby.container_ids() == ids
        assert standby.call("DELETE", "/lb/deploy").status == 202
        standby.wait_for(LogCode.DEPLOYMENT_ROLLED_BACK)
        assert [replica["version"] for replica in standby.state().values()] == [1]


@pytest.mark.sampled
@pytest.mark.parametrize("commit", sample_releases(WITH_HOT_RESTART[::-1]))
def test_hot_restart_from_earlier_release_keeps_containers(fleet: str, tmp_path: Path, commit: str) -> None:
    installation = Installation(commit, tmp_path)
    with DockerBalancer(fleet, replicas=1, env=installation.env) as lb:
        ids = lb.container_ids()
        installation.upgrade()
        with StrictLoad(lb.port) as load:
            hot_restart(lb)
        assert [*load.outcomes] == ["200"]
        assert lb.container_ids() == ids
        assert lb.call("GET", "/lb/deploy").json["message"]["state"] == "idle"
    assert list_containers(fleet) == []
