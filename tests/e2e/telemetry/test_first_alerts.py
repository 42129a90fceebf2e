"""Each shipped alert that reads a counter sees the first trouble of a server, in that server's scrapes."""

import json
import os
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.deployments import assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import HEARTBEAT_TIMEOUT, PYTHON, LoadBalancer, eventually
from tests.support.shop_project import describe, get, run_in

RULES = Path(__file__).parents[3] / "docs/alerts.yml"

APP = """
import os, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(1.1 if self.path == "/slow" else 0)
        self.send_response(503 if self.path == "/error" else 200)
        self.end_headers()

ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

TABLE = f"""
folder = "."
command = '{PYTHON} -S app.py'
heartbeat-timeout = {HEARTBEAT_TIMEOUT}
retry-on = [503]
eject-after = 0
bake = 0
"""


def deploy(lb, folder, name, code, replicas):
    table = f'[service.{name}]\nhost = "{name}.test"\nreplicas = {replicas}{TABLE}'
    return run_in(write_files(folder / name, {"lb.toml": table, "app.py": code}), lb, "up")


def scrape(lb):
    lines = lb.call("GET", "/lb/metrics").body.decode().splitlines()
    samples = dict(line.rsplit(" ", 1) for line in lines if line.startswith("lb_"))
    return {"up": "1", **samples}


def is_raised(alert, before, after):
    """Return whether an alert is pending or firing just after the scrapes have changed, and not earlier."""
    inputs = [
        {"series": series, "values": " ".join([before.get(series, "_")] * 20 + [after.get(series, "_")] * 2)}
        for series in before | after
    ]
    query = f'count(ALERTS{{alertname="{alert}"}}) > bool 0'
    checks = [
        {"expr": query, "eval_time": "19m", "exp_samples": []},
        {"expr": query, "eval_time": "21m", "exp_samples": [{"labels": "{}", "value": 1}]},
    ]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}

    text = json.dumps({"rule_files": [str(RULES)], "tests": [test]})
    result = subprocess.run(["promtool", "test", "rules", "/dev/stdin"], input=text, text=True, timeout=60)
    return result.returncode == 0


def respond_slowly(lb, _):
    get(lb, "/slow")


def stall(lb, _):
    lb.process.send_signal(signal.SIGSTOP)
    time.sleep(0.6)
    lb.process.send_signal(signal.SIGCONT)


def fail_requests(lb, _):
    for _ in range(10):
        get(lb, "/error")


def exhaust_retries(lb, _):
    def has_denied_enough():
        for _ in range(50):
            get(lb, "/error")
        return float(scrape(lb)['lb_retries_denied_total{service="shop"}']) > 40

    eventually(has_denied_enough, "the budget is spent")


def kill_replicas(lb, _):
    for replica in describe(lb, "replicas")["replicas"]:
        os.kill(int(replica["id"]), signal.SIGKILL)
    eventually(lambda: scrape(lb)['lb_replacements_total{service="shop"}'] == "6.0", "all are replaced")


def fail_deployment(lb, folder):
    assert deploy(lb, folder, "shop", "raise SystemExit(1)", 6).returncode == 1


def fail_first_deployment(lb, folder):
    assert deploy(lb, folder, "blog", "raise SystemExit(1)", 1).returncode == 1


TROUBLES = [
    ("SlowAnswers", respond_slowly),
    ("EventLoopLags", stall),
    ("ManyErrors", fail_requests),
    ("RetriesDenied", exhaust_retries),
    ("ReplicasDieOften", kill_replicas),
    ("DeploymentFailed", fail_deployment),
    ("DeploymentFailed", fail_first_deployment),
]


def test_each_alert_on_a_counter_has_a_trouble():
    rules = RULES.read_text().split("- alert: ")[1:]
    assert {rule.split()[0] for rule in rules if re.search(r"rate\(|increase\(", rule)} == {*dict(TROUBLES)}


@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
def test_first_trouble_raises_its_alert(tmp_path):
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        assert_succeeds(deploy(lb, tmp_path, "shop", APP, 6))

        for alert, cause_trouble in TROUBLES:
            before = scrape(lb)
            cause_trouble(lb, tmp_path)
            assert is_raised(alert, before, scrape(lb)), cause_trouble.__name__
