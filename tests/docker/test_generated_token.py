"""The generated admin token with containers: among standbys, and under the repository's Compose file."""

import re

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.admin.credentials import TOKEN
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.project import ComposeProject
from tests.support.docker.standby import get_health, run_leader_and_standby
from tests.support.election import extend_election_timeouts
from tests.support.harness import GUEST, eventually, loadbalancer

pytestmark = pytest.mark.usefixtures("images")

TOKEN_COMMAND = re.compile(r"docker compose (exec lb cat \S+)")


def wait_for_role(lb, role):
    eventually(lambda: get_health(lb).endswith(f"({role})"), f"the load balancer is {role}")


def test_the_token_outlasts_two_takeovers(fleet):
    with run_leader_and_standby(fleet) as (first, second):
        assert first.state_folder != second.state_folder
        credentials = first.admin_headers
        assert second.admin_headers == credentials
        assert second.call("GET", "/lb/env", None, credentials).status == 200

        first.kill()
        wait_for_role(second, "active")
        assert second.call("GET", "/lb/env", None, credentials).status == 200
        assert second.call("POST", "/add", {"n": 1}, GUEST).status == 401
        assert loadbalancer("env", "--url", f"http://127.0.0.1:{second.port}").returncode == 0

        # A newcomer can get the token only from the lock of the second leader.
        with extend_election_timeouts(DockerBalancer(fleet, "--standby", replicas=0)) as third:
            eventually(lambda: get_health(third) == "serving (standby)", "the third one follows")
            second.kill()
            wait_for_role(third, "active")
            assert third.call("GET", "/lb/env", None, credentials).status == 200

    token = credentials["Authorization"].removeprefix("Bearer ")
    assert token not in str([lb.records for lb in (first, second, third)])


@pytest.mark.parametrize("has_leader_token", [True, False])
def test_a_given_token_is_neither_shared_nor_replaced(fleet, has_leader_token):
    given, generating = (
        extend_election_timeouts(
            DockerBalancer(fleet, "--standby", replicas=0, env={"LB_ADMIN_TOKEN": token})
        )
        for token in (TOKEN, "")
    )
    leader, standby = (given, generating) if has_leader_token else (generating, given)

    with leader, standby:
        standby.wait_for(LogCode.STANDBY_STARTED)
        eventually(lambda: standby.call("GET", "/rep").status == 200, "the standby follows")

        # Each load balancer serves its own metrics.
        for lb, token, status in (
            (given, TOKEN, 200),
            (given, generating.admin_token, 401),
            (generating, TOKEN, 401),
            (generating, generating.admin_token, 200),
        ):
            assert lb.call("GET", "/lb/metrics", None, {"Authorization": f"Bearer {token}"}).status == status


def test_ready_and_the_refusal_have_a_command_that_prints_the_token(image_with):
    # `test_compose.py` needs the name `Server-1`.
    variables = {"LB_IMAGE": image_with("exec python -m server"), "LB_REPLICAS": "0", "LB_LOG_FORMAT": "text"}

    with ComposeProject(**variables, LB_ADMIN_GUESTS="true", LB_START_TIMEOUT="120") as project:
        assert project.call("POST", "/add", {"n": 1, "hostnames": [f"{project.name}-1"]}).status == 200
        eventually(lambda: "Dashboard: " in project.run("logs"), "the start is announced")
        ready = project.run("logs").partition("Dashboard: ")[2].splitlines()[0]
        assert f"http://127.0.0.1:{project.port}/lb/ " in ready

        refusal = project.call("GET", "/lb/env")
        assert refusal.error_code is ErrorCode.TOKEN_REQUIRED
        (command,) = TOKEN_COMMAND.findall(refusal.json["message"])
        assert TOKEN_COMMAND.findall(ready) == [command]

        token = project.run(*command.split()).strip()
        assert project.call("GET", "/lb/env", Authorization=f"Bearer {token}").status == 200
        assert token not in project.run("logs")
        project.run("exec", "lb", "loadbalancer", "env")
