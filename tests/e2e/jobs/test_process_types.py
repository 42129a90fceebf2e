"""Workers as local processes, and the commands that address a process type."""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.harness import LoadBalancer, loadbalancer, replica_command
from tests.support.worker_scenario import check_worker, write_config

LOCKING_WORKER = """
import fcntl, os, signal
assert "PORT" not in os.environ
fcntl.flock(os.open(os.environ["LOCK"], os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
if os.environ.get("CRASH"):
    raise SystemExit("no broker")
open(os.environ["LOCK"] + os.environ["SERVER_VERSION"], "w")
signal.pause()
"""


@pytest.mark.smoke
def test_life_of_a_worker(tmp_path: Path) -> None:
    with LoadBalancer("--config", write_config(tmp_path), "--command", "true", replicas=0) as lb:
        check_worker(lb, outlives_load_balancer=False)


def test_application_is_scaled_deployed_and_rolled_back(tmp_path: Path) -> None:
    (file := tmp_path / "lb.toml").write_text(f"""
        [service.shop]
        command = {json.dumps(replica_command("plain"))}
        replicas = 1
        heartbeat-timeout = 20
        env = {{LOCK = "{tmp_path}/lock"}}

        [service.shop.process.mail]
        command = "sleep 1000"
        health-command = "true"

        [service.shop.process.beat]
        command = {json.dumps(shlex.join([sys.executable, "-c", LOCKING_WORKER]))}
        health-command = "sh -c 'test -e $LOCK$SERVER_VERSION'"
        health-interval = 0.2
        update-order = "stop-first"
    """)
    with LoadBalancer("--config", str(file), replicas=None) as lb:
        lb.wait_for(LogCode.REPLICA_UP, 3)
        url = ("--url", f"http://127.0.0.1:{lb.port}")

        def list_replicas() -> list[tuple[str, ...]]:
            rows = loadbalancer("status", *url).stdout.splitlines()
            return sorted(tuple(row.split("\t")[:3]) for row in rows)

        assert loadbalancer("logs", "shop.cron", *url).returncode == 0
        assert loadbalancer("logs", "shop.corn", *url).error_code is ErrorCode.UNKNOWN_PROCESS_TYPE

        mistyped = loadbalancer("scale", "shop=2", "shop.nosuch=2", *url)
        assert (mistyped.error_code, lb.members()) == (ErrorCode.UNKNOWN_PROCESS_TYPE, ["shop-1"])
        assert loadbalancer("scale", "shop=0", "shop.mail=2", *url).returncode == 0
        workers = ("shop-beat-1", "shop-mail-1", "shop-mail-2")
        assert list_replicas() == [(name, "up", "1") for name in workers]
        assert re.search(r'lb_process_up{process="mail".*} 2', lb.call("GET", "/lb/metrics").body.decode())

        restarted = loadbalancer("restart", "shop.mail", *url)
        assert [line.split()[0] for line in restarted.stdout.splitlines()] == ["shop-mail-1", "shop-mail-2"]
        assert len(lb.logged(LogCode.REPLICA_STARTING, replica="shop-beat-1")) == 1

        assert loadbalancer("deploy", "--env", "A=1", "--bake", "0", *url).returncode == 0
        failed = loadbalancer("deploy", "--env", "CRASH=1", "--bake", "0", *url)
        assert failed.returncode == 1
        assert "no broker" in failed.stderr
        lb.wait_for(LogCode.REPLICA_UP, 2, replica="shop-beat-1", version=2)
        assert list_replicas() == [(name, "up", "2") for name in workers]


def test_scale_and_add_refuse_a_second_writer(tmp_path: Path) -> None:
    (file := tmp_path / "lb.toml").write_text('persist = "data/"\nupdate-order = "stop-first"\n')
    (tmp_path / "index.html").write_text("home")
    options = ("--folder", str(tmp_path), "--config", str(file))
    with LoadBalancer("--command", replica_command("plain"), *options, replicas=1) as lb:
        for command in (("scale", "2"), ("add", "1")):
            refused = loadbalancer(*command, "--url", f"http://127.0.0.1:{lb.port}")
            assert refused.error_code is ErrorCode.SINGLE_WRITER
            assert "update-order" in refused.stderr
        assert len(lb.members()) == 1
