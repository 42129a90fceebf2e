"""`--admin-listen` and sessions with containers: the image's health check, and a standby."""

import json
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker
from tests.support.admin.credentials import METRICS_BEARER, METRICS_TOKEN, TOKEN, sign_in
from tests.support.docker.project import ComposeProject
from tests.support.docker.standby import get_health, run_leader_and_standby
from tests.support.election import extend_election_timeouts
from tests.support.harness import LoadBalancer, eventually, free_port, request

pytestmark = pytest.mark.usefixtures("images")


@pytest.mark.sampled
@pytest.mark.parametrize("address", ["127.0.0.1:5001", "unix:/tmp/admin.sock"])
def test_image_health_check_and_cli_use_admin_address(address: str) -> None:
    project = ComposeProject(LB_ADMIN_LISTEN=address, LB_REPLICAS="0")
    lb = f"{project.name}-lb-1"
    project.run("up", "--detach")
    try:
        eventually(lambda: "loadbalancer.url" in docker("exec", lb, "ls", "/tmp"), "it serves")
        assert f"{project.name}-a" in docker("exec", lb, "loadbalancer", "add", "1", f"{project.name}-a")
        check = json.loads(docker("inspect", "--format", "{{json .Config.Healthcheck.Test}}", lb))
        docker("exec", lb, *check[1:])
        assert [project.call("GET", path).status for path in ("/home", "/lb/health")] == [200, 404]
    finally:
        project.__exit__(None, None, None)


def test_standby_forwards_admin_requests_only_on_admin_port(fleet: str) -> None:
    port = free_port()
    options = ("--backend", "docker", "--fleet", fleet, "--standby", "--admin-listen")
    standby = extend_election_timeouts(LoadBalancer(*options, f"127.0.0.1:{port}", replicas=0))
    with LoadBalancer(*options, f"127.0.0.1:{free_port()}", replicas=0), standby:
        assert standby.call("GET", "/rep").status == 404
        assert request(port, "GET", "/rep").status == 200
        assert request(port, "GET", "/lb/health").json["message"].endswith("(standby)")
        long_file = {"env": [f"V{number}={'x' * 1000}" for number in range(100)]}
        assert request(port, "PUT", "/lb/services?check=true", long_file).status == 200


def test_standby_serves_its_metrics_on_the_clients_port(fleet: str) -> None:
    options = ("--backend", "docker", "--fleet", fleet, "--standby", "--metrics-token", METRICS_TOKEN)
    leader, standby = (
        LoadBalancer(*options, "--admin-listen", f"127.0.0.1:{free_port()}", replicas=0) for _ in range(2)
    )
    with leader, extend_election_timeouts(standby):
        for lb in (leader, standby):
            assert lb.call("GET", "/lb/metrics", None, METRICS_BEARER).status == 200
            assert lb.call("GET", "/lb/metrics").status == 401
            assert lb.call("GET", "/lb/status", None, METRICS_BEARER).status == 404


@pytest.mark.long
def test_takeover_keeps_sessions_and_logouts(fleet: str, tmp_path: Path) -> None:
    with run_leader_and_standby(fleet, env={"LB_ADMIN_TOKEN": TOKEN, "XDG_STATE_HOME": str(tmp_path)}) as (
        active,
        other,
    ):
        kept, ended = sign_in(active), sign_in(other)
        assert active.call("DELETE", "/lb/session", None, ended).status == 200
        assert [other.call("GET", "/lb/metrics", None, session).status for session in (kept, ended)] == [
            200,
            401,
        ]
        active.kill()
        eventually(lambda: get_health(other).endswith("(active)"), "the other one takes over")
        assert [other.call("GET", "/lb/replicas", None, session).status for session in (kept, ended)] == [
            200,
            401,
        ]
