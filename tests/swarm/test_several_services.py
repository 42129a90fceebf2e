"""Several services on a Swarm: each has replicas of its own, and a changed file changes one of them alone."""

import signal
from pathlib import Path

import pytest

from tests.support.harness import eventually
from tests.support.swarm.engines import WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer
from tests.support.swarm.services import api_service


@pytest.mark.long
def test_add_update_and_remove_services(anchor: OverlayNetwork, tmp_path: Path) -> None:
    config = tmp_path / "lb.toml"
    config.write_text(api_service(anchor, 1))
    services, api = anchor.engines.services, f"{anchor.name}.api"
    with SwarmLoadBalancer(anchor, "--config", str(config), replicas=1) as lb:
        eventually(
            lambda: lb.call("GET", "/api/home").body == b"api-1 1", "api has a replica", WAIT_TIMEOUT_SECONDS
        )
        assert lb.call("GET", "/home").body == b"Server-1 1"
        default, first = services(anchor.name), services(api)
        assert default.keys() == {"Server-1"}
        assert first.keys() == {"api-1"}

        config.write_text(api_service(anchor, 2))
        lb.process.send_signal(signal.SIGHUP)
        eventually(
            lambda: lb.call("GET", "/api/home").body == b"api-2 1",
            "api has two replicas",
            WAIT_TIMEOUT_SECONDS,
        )
        both = services(api)
        assert both.keys() == {"api-1", "api-2"}
        assert both["api-1"] == first["api-1"]

        lb.kill()
        lb.start()
        eventually(
            lambda: lb.call("GET", "/api/home").status == 200, "api is taken over", WAIT_TIMEOUT_SECONDS
        )
        assert (services(anchor.name), services(api)) == (default, both)

        config.write_text("")
        lb.process.send_signal(signal.SIGHUP)
        eventually(lambda: not services(api), "the replicas of api are gone", WAIT_TIMEOUT_SECONDS)
        assert services(anchor.name) == default
        assert lb.call("GET", "/home").body == b"Server-1 1"
