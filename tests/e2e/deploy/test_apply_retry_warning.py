"""A failed `apply` warns that a restart retries its edit beside the old version."""

import json

import pytest

from tests.support.harness import LoadBalancer, loadbalancer, replica_command


@pytest.mark.wording
def test_failed_release_command_warns_before_data_is_moved(tmp_path):
    file = tmp_path / "lb.toml"
    working = f"[service.shop]\ncommand = {json.dumps(replica_command('plain'))}\nreplicas = 1\n"
    file.write_text(working)

    with LoadBalancer("--config", str(file), replicas=None, wait_for_replicas=1) as lb:
        file.write_text(f'{working}env = {{ DATABASE = "new" }}\nrelease-command = "false"\n')
        failed = loadbalancer("apply", str(file), "--url", f"http://127.0.0.1:{lb.port}")
        assert failed.returncode == 1
        assert "before you move any data" in failed.stderr

        file.write_text(working)
        undone = loadbalancer("apply", str(file), "--url", f"http://127.0.0.1:{lb.port}")
        assert undone.returncode == 0
        assert "before you move any data" not in undone.stderr
