"""A fleet that was scaled to zero stays at zero after a load balancer crash."""

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import list_containers
from tests.support.harness import eventually
from tests.support.load import background_load

pytestmark = pytest.mark.usefixtures("images")


def test_stays_scaled_to_zero_after_crash(fleet: str) -> None:
    options = (
        *("--drain-timeout", "1", "--target-concurrency", "5"),
        *("--min-replicas", "0", "--sleep-after", "1"),
    )
    with DockerBalancer(fleet, *options, replicas=1) as lb:
        assert lb.call("POST", "/lb/deploy", {"env": {"MARK": "two"}, "bake": 0}).status == 202
        eventually(lambda: lb.call("GET", "/lb/deploy").json["message"]["state"] == "done", "deployed")
        eventually(lambda: not list_containers(fleet), "the last replica has left")
        lb.kill()
        lb.names = []  # The next start finds none.
        mark = lb.mark()
        lb.start()
        assert lb.call("GET", "/lb/health").json["message"].startswith("asleep")
        assert not list_containers(fleet)
        with background_load(lb.request_status) as statuses:  # so that it does not fall asleep again
            assert lb.wait_for(LogCode.REPLICA_UP, after=mark)["version"] == 2
            (woken,) = list_containers(fleet)
            assert "MARK=two" in docker("inspect", "--format", "{{.Config.Env}}", woken)
        assert set(statuses) == {200}
