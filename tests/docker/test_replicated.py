"""Likes in containers, started with the command in the README. A container is killed."""

import pytest

from analysis.harness.docker_cli import docker
from tests.support.docker.project import ComposeProject
from tests.support.harness import eventually

TOPIC = "/likes/cats"


@pytest.mark.long
def test_acknowledged_likes_survive_container_crash(images: None) -> None:
    with ComposeProject("likes", LB_REPLICAS="0", LB_START_TIMEOUT="120", LB_ENV="WAIT=1") as project:
        names = [f"{project.name}-{number}" for number in (1, 2, 3)]
        assert project.call("POST", "/add", {"n": 3, "hostnames": names}).status == 200
        label = ""
        for number in range(1, 6):
            liked = project.call("POST", TOPIC, Idempotency_Key=f"k{number}", X_Causal_Label=label)
            assert (liked.status, liked.json["message"]["likes"]) == (201, number)
            label = liked.headers["X-Causal-Label"]
        killed = liked.headers["X-Served-By"]
        before = project.wait_until_up(*names)
        docker("kill", killed)
        eventually(lambda: project.wait_until_up(*names)[killed] != before[killed], "it is replaced")
        seen = {}
        for _ in range(30):
            shown = project.call("GET", TOPIC, X_Causal_Label=label)
            seen[shown.headers["X-Served-By"]] = shown.json["message"]["likes"]
        assert seen == dict.fromkeys(names, 5)
        assert project.call("POST", TOPIC, Idempotency_Key="k5").json["message"]["likes"] == 5
        assert project.call("GET", "/cluster/state").status == 404
