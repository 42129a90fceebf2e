"""A cron job on a Swarm, which reaches a service by its name."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import eventually
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer
from tests.support.swarm.services import api_service

CRON = """
[service.api.cron.ping]
schedule = "0 0 29 2 *"
command = "sh -c 'until python -c \\"$CLIENT\\"; do sleep 1; done'"
"""
"""The command waits for the name, because it reaches the job's node by gossip."""

CLIENT = (
    "import urllib.request as r; assert r.urlopen('http://api:5000/home', timeout=5).read() == b'api-1 1'"
)


@pytest.mark.long
def test_job_reaches_the_replicas_by_the_service_name(anchor: OverlayNetwork, tmp_path: Path) -> None:
    (config := tmp_path / "lb.toml").write_text(
        api_service(anchor, 1).replace("env = [", f'env = ["CLIENT={CLIENT}", ') + CRON
    )
    with SwarmLoadBalancer(anchor, "--config", str(config), replicas=0) as lb:
        eventually(lambda: lb.call("GET", "/api/home").status == 200, "api is up", WAIT_TIMEOUT_SECONDS)
        assert lb.call("POST", "/lb/services/api/cron/ping/run").status == 202

        def get_last_run() -> Any:
            return lb.call("GET", "/lb/services/api/cron").json["message"]["jobs"][0]["last_run"]

        eventually(lambda: get_last_run()["status"] != "running", "the job has ended", WAIT_TIMEOUT_SECONDS)
        assert get_last_run()["status"] == "succeeded", get_last_run()
