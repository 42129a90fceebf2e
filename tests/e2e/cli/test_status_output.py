"""What `status`, `/lb/health`, the log and replica output show of a running load balancer."""

import json
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.api.problems import split_output
from tests.support.cli.responses import render_status
from tests.support.harness import (
    PYTHON,
    LoadBalancer,
    eventually,
    loadbalancer,
    replica_command,
)
from tests.support.status_scenario import SERVICES


def run(lb: LoadBalancer, line: str) -> str:
    result = loadbalancer(*line.split(), env={"LB_URL": f"http://127.0.0.1:{lb.port}"})
    assert result.returncode == 0, result.stderr
    return result.stdout


def status(lb: LoadBalancer) -> Any:
    return lb.call("GET", "/lb/status").json["message"]


def test_reports_outage_consistently(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text(SERVICES)
    with LoadBalancer("--config", str(tmp_path / "lb.toml"), "--workers", "2", replicas=None) as lb:
        logged = lb.wait_for(LogCode.SERVICE_DOWN, service="blog")
        lb.wait_for(LogCode.REPLICA_UP, 2, service="shop")
        assert "ModuleNotFoundError: No module named 'nosuch'" in logged["output"]
        health = lb.call("GET", "/lb/services/blog/health")
        assert (health.json["trouble"], health.json["remedy"]) == (logged["reason"], logged["remedy"])
        assert b"nosuch" not in health.body
        text = " ".join(render_status(json.loads(run(lb, "status --json"))).split())
        for part in (logged["service"], logged["reason"], *split_output(logged["output"]), logged["remedy"]):
            assert part.strip().lower() in text.lower()
        assert status(lb)["level"] == "bad"
        shop_status = json.loads(run(lb, "--service shop ps --json"))
        assert [entry["state"] for entry in shop_status["fleet"]["replicas"]] == ["up", "up"]
        assert "blog" not in render_status(shop_status, True)

        run(lb, "scale blog=0")
        lb.wait_for(LogCode.SERVICE_STOPPED, service="blog")

        lb.call("GET", "/", None, {"Host": "shpo.example"})
        eventually(
            lambda: re.search(r"shpo\.example.*shop\.example", str(status(lb)["problems"])) is not None,
            "a worker tells of a wrong address",
        )
        (tmp_path / "lb.toml").write_text(SERVICES + "replicsa = 2")
        lb.process.send_signal(signal.SIGHUP)
        eventually(lambda: status(lb)["level"] == "bad", "the mistake of the file is told")
        assert "replicsa" in render_status(json.loads(run(lb, "status --json")))


def test_reports_start_failure_once(tmp_path: Path) -> None:
    (tmp_path / "lb.toml").write_text('[service.blog]\ncommand = "nosuch"\npath = "/blog"')
    with LoadBalancer(
        "--config", str(tmp_path / "lb.toml"), "--command", replica_command("plain"), replicas=1
    ) as lb:
        (problem,) = status(lb)["problems"]
        assert (problem["level"], problem["services"]) == ("bad", ["blog"])
        assert "nosuch" in problem["trouble"]


def test_idle_server_logs_nothing(tmp_path: Path) -> None:
    command = f"{PYTHON} -m http.server $PORT --bind 127.0.0.1 --directory {tmp_path}"
    with LoadBalancer("--command", command, "--heartbeat-interval", "0.05", replicas=1) as lb:
        lb.call("GET", "/visitor")
        eventually(
            lambda: any("/visitor" in record.get("line", "") for record in lb.records), "a visit is logged"
        )
        mark = lb.mark()
        eventually(
            lambda: run(lb, "logs --heartbeats").rpartition("/visitor")[2].count("GET /heartbeat") > 5,
            "heartbeats are shown if they are wanted",
        )
        assert lb.read_log()[mark:] == []
        assert "/visitor" in run(lb, "logs -n 1")


def test_reports_crash_loop_until_deployment() -> None:
    with LoadBalancer(replicas=1) as lb:
        for crashes in range(3):
            assert status(lb)["level"] == "good"
            os.kill(lb.pid("Server-1"), signal.SIGKILL)
            lb.wait_for(LogCode.REPLICA_UP, crashes + 2)
        assert re.search(r"Server-1\D+3\b", status(lb)["problems"][0]["trouble"])
        assert lb.call("GET", "/lb/health").json["message"] == "serving"
        run(lb, "deploy -e KEY=sesame --bake 0")
        assert status(lb)["problems"] == []
        assert re.search(r"current\t.*KEY", run(lb, "versions").splitlines()[0])

        before = lb.pid("Server-1")
        assert "Server-1" in run(lb, "restart")
        assert lb.pid("Server-1") != before
        _, added = run(lb, "scale 2").split()
        assert run(lb, "rm Server-1").split() == [added]


def test_cli_shows_and_trusts_local_certificate(tmp_path: Path) -> None:
    state = {"XDG_STATE_HOME": str(tmp_path)}
    with LoadBalancer("--tls-local", "--admin-token", "sesame", replicas=0, env=state) as lb:
        env = {"LB_URL": f"https://localhost:{lb.port}", "LB_ADMIN_TOKEN": "sesame"}
        line = re.compile(r"localhost.*\bvalid\b.*\d{4}-\d\d-\d\d")
        eventually(
            lambda: bool(line.search(loadbalancer("certificates", env=env | state).stdout)),
            "the certificate is listed",
        )
        assert "--insecure" in loadbalancer("status", env=env).stderr

        # `status` shows the certificate that ends first, and the two are issued in either order.
        lb.wait_for(LogCode.CERTIFICATE_ISSUED, host="127.0.0.1,::1")
        status = render_status(json.loads(loadbalancer("status", "-k", "--json", env=env).stdout))
        assert re.search(r"Certificate: (localhost|127.0.0.1, ::1): valid until \d{4}-\d\d-\d\d", status)

        assert "--token" in loadbalancer("status", "-k", env=env | {"LB_ADMIN_TOKEN": ""}).stderr
        assert "--url" in loadbalancer("status", "--url", f"http://localhost:{lb.port}").stderr


@pytest.mark.parametrize("no_color", ["", "1"])
def test_terminal_log_honors_no_color_and_escapes_output(no_color: str) -> None:
    code = (
        "import structlog; from loadbalancer.telemetry import logs; logs.configure('auto', 'info'); "
        "structlog.get_logger().info('output', line='\\x1b[2J'); logs.get_stderr_stream().close()"
    )
    ours, theirs = pty.openpty()
    with open(ours, "rb", 0) as screen, open(theirs, "wb") as terminal:
        env = {**os.environ, "NO_COLOR": no_color, "TERM": "xterm"}
        subprocess.run([sys.executable, "-c", code], stderr=terminal, env=env, check=True)
        written = screen.readline()
    assert rb"\x1b[2J" in written
    assert (b"\x1b" in written) == (not no_color)
