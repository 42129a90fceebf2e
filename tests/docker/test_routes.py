"""Route tables on standbys and in Compose projects."""

import json
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, run_cli
from tests.support.docker.user_project import UserProject
from tests.support.election import extend_election_timeouts
from tests.support.harness import LoadBalancer, eventually
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY
from tests.support.route_project import ADMIN_PATHS, list_statuses
from tests.support.sites import ComposeSite
from tests.support.whole_changes import PAGE, PUBLIC, make_version

pytestmark = pytest.mark.usefixtures("images")


def test_a_standby_never_serves_a_protected_route_openly(fleet: str, tmp_path: Path) -> None:
    options = ("--backend", "docker", "--fleet", fleet, "--standby", "--empty")
    leader, standby = LoadBalancer(*options, replicas=None), LoadBalancer(*options, replicas=None)

    with (
        LoadBalancer(replicas=1) as external,
        extend_election_timeouts(leader),
        extend_election_timeouts(standby),
    ):
        leader.wait_for(LogCode.STANDBY_CONNECTED)
        file = tmp_path / "lb.toml"
        table = f'[service.shop]\nupstream = "http://127.0.0.1:{external.port}"\nbake = 0\n'

        file.write_text(table)
        assert_succeeds(run_cli(leader, "up", "--config", str(file)))
        eventually(lambda: list_statuses(standby, "/home") == {200}, "the standby serves")

        file.write_text(f"{table}route.'/admin'.basic-auth = {json.dumps(ANN_ENTRY)}")
        assert_succeeds(run_cli(leader, "up", "--config", str(file)))
        eventually(lambda: list_statuses(standby, ADMIN_PATHS) == {401}, "the standby has the route")

        assert leader.stop() == 0
        standby.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        eventually(lambda: list_statuses(standby, "/home") == {200}, "the new leader serves")
        assert list_statuses(standby, ADMIN_PATHS) == {401}


def test_a_compose_service_keeps_the_shared_password_of_a_route(project: UserProject) -> None:
    site = ComposeSite(project)
    project.write("users", ANN_ENTRY)
    shared = {"route": {PAGE: {"basic-auth-file": "users"}}}
    own = {"route": {PAGE: {"response-header": "X-Route: own"}, "/api/old": {"redirect": "/new"}}}
    site.up(make_version("public", {**PUBLIC, **shared, "service": {"web": own}}))

    assert site.get(PAGE).status == 401
    response = site.get(PAGE, ANN_CREDENTIALS)
    assert (response.status, response.headers["X-Route"]) == (200, "own")
    assert site.get("/api/old/a").headers["Location"] == "/new/a"
