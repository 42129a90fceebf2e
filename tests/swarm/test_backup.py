"""Damaged state, `backup` and `restore` on a Swarm."""

from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.docker.state.store import LABEL_DOCUMENT, LABEL_ORDER
from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import eventually, loadbalancer
from tests.support.swarm.engines import IMAGE, WAIT_TIMEOUT_SECONDS, OverlayNetwork, SwarmLoadBalancer


@pytest.mark.long
def test_recovers_a_config_and_restores_a_backup(anchor: OverlayNetwork, tmp_path: Path) -> None:
    def run(*arguments: str) -> None:
        assert_succeeds(lb.run_in_network(lambda: loadbalancer(*arguments, "--url", url_of(lb))))

    docker = anchor.engines.docker
    file = str(tmp_path / "backup.tar")
    with SwarmLoadBalancer(anchor, replicas=1) as lb:
        assert lb.stop() == 0
        labels = (f"--label={LABEL_DOCUMENT}={anchor.name}", f"--label={LABEL_ORDER}=1000")
        docker("config", "create", *labels, f"loadbalancer-{anchor.name}-document-1000", "-", stdin="damaged")
        lb.start()
        lb.wait_for(LogCode.DESIRED_STATE_RECOVERED)
        run("backup", file)
    docker("config", "rm", *docker("config", "ls", "-q", f"--filter=name=loadbalancer-{anchor.name}").split())
    with SwarmLoadBalancer(anchor, replicas=None) as lb:
        run("restore", file)
        assert lb.call("GET", "/home").status == 200
    docker("rmi", *docker("images", "--format={{.Repository}}:{{.Tag}}", f"*-built:{anchor.name}-*").split())


@pytest.mark.long
def test_move_outlasts_a_change_of_leader(anchor: OverlayNetwork, tmp_path: Path) -> None:
    def run(lb: SwarmLoadBalancer, *arguments: str) -> str:
        result = lb.run_in_network(lambda: loadbalancer(*arguments, "--url", url_of(lb)))
        assert_succeeds(result)
        return result.stderr

    def count_starts(lb: SwarmLoadBalancer) -> int:
        return lb.call("GET", "/starts").body.count(b"started")

    config = tmp_path / "lb.toml"
    config.write_text(f"""
        [service.shop]
        image = "{IMAGE}"
        network = "{anchor.name}"
        volume = "{anchor.name}-data:/data"
        command = "python -m http.server --directory /data $PORT"
        replicas = 1
        bake = 0
        stop-timeout = 2
        [service.shop.process.worker]
        command = "sh -c 'trap : TERM; echo started >> /data/starts; while :; do sleep 1; done'"
    """)

    first = SwarmLoadBalancer(anchor, "--standby", replicas=None)
    second = SwarmLoadBalancer(anchor, "--standby", replicas=None)
    with first, second:
        second.wait_for(LogCode.STANDBY_STARTED)
        run(first, "up", "--config", str(config))
        assert "shop-worker-1" in run(second, "backup", str(tmp_path / "first.tar"), "--move")

        first.process.kill()
        second.wait_for(LogCode.LEADERSHIP_ACQUIRED)
        run(second, "backup", str(tmp_path / "plain.tar"))
        assert not anchor.engines.task_nodes(f"{anchor.name}.shop")
        assert second.call("GET", "/").error_code is ErrorCode.MAINTENANCE

        run(second, "resume")
        eventually(lambda: count_starts(second) == 2, "the worker runs on its data", WAIT_TIMEOUT_SECONDS)
        assert anchor.engines.task_nodes(f"{anchor.name}.shop")
