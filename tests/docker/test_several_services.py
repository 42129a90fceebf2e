"""The desired state of several services on a real Docker Engine."""

import tomllib
from pathlib import Path

import pytest

from analysis.harness.docker_cli import list_state_volumes
from loadbalancer.api.log_codes import LogCode
from tests.support.docker.engine import list_containers
from tests.support.harness import LoadBalancer

pytestmark = pytest.mark.usefixtures("images")


def test_applied_config_survives_crash_and_purge_removes_state(fleet: str, tmp_path: Path) -> None:
    file, (shop, store) = tmp_path / "lb.toml", (f"{fleet}-shop", f"{fleet}-store")
    file.write_text(text := f"[service.{shop}]\nreplicas = 1\nheartbeat-timeout = 20\n")
    with LoadBalancer("--backend", "docker", "--fleet", fleet, "--config", str(file), replicas=None) as lb:
        lb.wait_for(LogCode.REPLICA_UP)
        applied = lb.call("PUT", "/lb/services", tomllib.loads(text.replace(shop, store)))
        assert (applied.json["message"]["failures"], list_containers(f"{fleet}.{shop}")) == ([], [])
        lb.kill()
        lb.start()
        lb.wait_for(LogCode.REPLICA_UP, 2, service=store)
        assert store in lb.call("GET", "/home").json["message"]
        assert list_state_volumes(f"{fleet}.{shop}")
        assert lb.call("DELETE", f"/lb/retired/{shop}").status == 200
        assert not list_state_volumes(f"{fleet}.{shop}")
        lb.kill()
        file.write_text("replicas = 0\nfresh = true\n")
        lb.start()
        assert list_containers(f"{fleet}.{store}") == list_state_volumes(f"{fleet}.{store}") == []
