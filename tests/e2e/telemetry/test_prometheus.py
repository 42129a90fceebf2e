"""The metrics, the alert rules and the dashboard, with Prometheus' own tools."""

import http.client
import json
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.admin.credentials import METRICS_TOKEN
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, free_port, replica_command
from tests.support.manual import read_current_manual

DOCS = Path(__file__).parents[3] / "docs"
CONFIG = """
global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}}
rule_files: ["{rules}"]
"""


def require_program(name: str) -> str:
    found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer(replicas=2) as running:
        yield running


def metrics(lb: LoadBalancer) -> str:
    return lb.call("GET", "/lb/metrics").body.decode()


def test_promtool_accepts_metrics(lb: LoadBalancer) -> None:
    promtool = require_program("promtool")
    lb.call("GET", "/")
    checked = subprocess.run(
        [promtool, "check", "metrics"], input=metrics(lb), capture_output=True, text=True, timeout=30
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


def test_alert_rules_pass_their_tests() -> None:
    promtool = require_program("promtool")
    for arguments in (["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]):
        checked = subprocess.run([promtool, *arguments], cwd=DOCS, capture_output=True, text=True, timeout=60)
        assert checked.returncode == 0, checked.stdout + checked.stderr


def expressions() -> list[str]:
    dashboard = json.loads((DOCS / "grafana.json").read_text())
    found = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    return [
        expression.replace('"$instance"', '".*"').replace("$__rate_interval", "1m") for expression in found
    ]


def test_rules_and_dashboard_use_existing_metrics(lb: LoadBalancer) -> None:
    existing = set(re.findall(r"^# TYPE (\S+)", metrics(lb), re.MULTILINE))
    rules = (DOCS / "alerts.yml").read_text()
    for name in re.findall(r"\b(?:lb|process)_\w+", " ".join(expressions()) + rules):
        assert {name, re.sub(r"_bucket$", "", name)} & existing, name


@pytest.fixture
def server():
    """A load balancer as `setup` and the guide configure it, with its admin API on a socket."""
    with tempfile.TemporaryDirectory() as folder:
        options = ("--admin-listen", f"unix:{folder}/admin", "--admin-paths", "none")
        with LoadBalancer(*options, "--metrics-token", METRICS_TOKEN, replicas=2) as running:
            yield running


def read_scrape_config(port, token_file):
    """Return the guide's job for a server on this machine."""
    (job,) = read_current_manual().find_blocks("scrape_configs:", "monitoring.md")
    job = job.replace("scheme: https", "scheme: http").replace("shop.example.com", f"127.0.0.1:{port}")
    return job.replace("/etc/prometheus/loadbalancer-token", json.dumps(str(token_file)))


def test_prometheus_scrapes_and_evaluates_rules(server: LoadBalancer, tmp_path: Path) -> None:
    prometheus, port = require_program("prometheus"), free_port()
    config = tmp_path / "prometheus.yml"
    token_file = tmp_path / "token"
    token_file.write_text(f"{METRICS_TOKEN}\n")
    config.write_text(CONFIG.format(rules=DOCS / "alerts.yml") + read_scrape_config(server.port, token_file))
    log = (tmp_path / "log").open("wb")
    options = ("--config.file", config, "--storage.tsdb.path", tmp_path / "data", "--log.level", "warn")
    listen = ("--web.listen-address", f"127.0.0.1:{port}")
    process = subprocess.Popen([prometheus, *map(str, options), *listen], stderr=log, stdout=log)

    def ask(path: str, **query: str) -> Any:
        url = f"http://127.0.0.1:{port}/api/v1/{path}?{urllib.parse.urlencode(query)}"
        with urllib.request.urlopen(url, timeout=WAIT_TIMEOUT) as answer:
            return json.load(answer)["data"]

    def scraped() -> bool:
        try:
            return bool(ask("query", query="lb_replicas_wanted")["result"])
        except urllib.error.HTTPError as starting:
            starting.close()
            return False
        except OSError:
            assert process.poll() is None, (tmp_path / "log").read_text()
            return False

    try:
        eventually(scraped, "Prometheus scrapes the load balancer")
        for expression in expressions():
            ask("query", query=expression)
        (group,) = ask("rules")["groups"]
        eventually(
            lambda: all(rule["health"] == "ok" for rule in ask("rules")["groups"][0]["rules"]),
            "all rules are evaluated",
        )
        assert len(group["rules"]) == (DOCS / "alerts.yml").read_text().count("- alert:")
        eventually(lambda: ask("query", query="up")["result"][0]["value"][1] == "1", "a scrape is in time")
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(WAIT_TIMEOUT)
        log.close()


@pytest.mark.parametrize("options", [(), ("--lane", "asgi")], ids=["fast", "asgi"])
def test_connections_bytes_and_retries_are_counted(options: tuple[str, ...]) -> None:
    dying = f"sh -c 'case \"$HOSTNAME\" in Server-1) export DIE=1;; esac; exec {replica_command('odd')}'"
    steady = ("--policy", "round-robin", "--eject-after", "0")
    with LoadBalancer("--command", dying, *steady, *options, replicas=2) as lb:
        # One connection for all looks, because each new one would count.
        scraper = http.client.HTTPConnection("127.0.0.1", lb.port, timeout=WAIT_TIMEOUT)

        def value(series: str) -> float:
            scraper.request("GET", "/lb/metrics", headers=lb.admin_headers)
            found = re.search(
                rf"^{re.escape(series)} (\S+)$", scraper.getresponse().read().decode(), re.MULTILINE
            )
            assert found, series
            return float(found[1])

        open_now = 'lb_connections{kind="http1"}'
        eventually(lambda: value(open_now) == 1, "only this one is open")
        before = value("lb_received_bytes_total"), value("lb_sent_bytes_total")
        with socket.create_connection(("127.0.0.1", lb.port)) as held:
            held.sendall(b"GET /held HTTP/1.1\r\nhost: a\r\n\r\n")
            assert held.recv(10_000)
            eventually(lambda: value(open_now) == 2, "another is open")
        eventually(lambda: value(open_now) == 1, "it has ended")
        sent = b"x" * 10_000
        for _ in range(4):
            lb.call("PUT", "/maybe", sent)
        eventually(lambda: value("lb_received_bytes_total") > before[0] + 4 * len(sent), "bytes come")
        eventually(lambda: value("lb_sent_bytes_total") > before[1] + 4 * 50, "bytes go")
        retries = sum(value(f'lb_retries_total{{reason="{reason}"}}') for reason in ("closed", "stale"))
        assert retries > 0, "the replica breaks connections"
        assert value("lb_replicas_wanted") == 2
        eventually(
            lambda: value('lb_event_loop_lag_seconds_count{process="main"}') > 0, "the lag is measured"
        )
        scraper.close()
