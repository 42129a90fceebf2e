"""After an upgrade from the real 1.14.0, `status` names what the next change of each service must fix."""

import json
import sys
from contextlib import chdir

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, run_cli, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer
from tests.support.upgrades import SwitchedInstallation

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="a hot restart needs Linux")

APP = """
import http.server, os, pathlib

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/order":
            pathlib.Path("orders.json").write_text("[1]")
        self.send_response(200 if self.path in ("/", "/order") else 404)
        self.end_headers()
        if "DEBUG" in os.environ:
            self.wfile.write(b"Using the URLconf defined in <code>shop.urls</code>")

address = os.environ.get("ADDRESS", "127.0.0.1"), int(os.environ["PORT"])
http.server.HTTPServer(address, Handler).serve_forever()
"""

# For each project: its lines for 1.14.0, words of its problem, and the lines that follow the advice.
PROJECTS = {
    "data": ("", ("orders.json", "persist", "consent"), 'disposable = "orders.json"'),
    "debug": ('env = ["DEBUG=1"]', ("debug pages", "DEBUG = False"), ""),
    "exposed": (
        'allow = "127.0.0.0/8"\nenv = ["ADDRESS=0.0.0.0"]',
        ("listens on 0.0.0.0", "--yes"),
        'allow = "127.0.0.0/8"',
    ),
    "swallowed": ('env = ["persist=uploads/"]', ("persist has no effect", "refused"), ""),
}


def write_project(folder, lines):
    table = f'folder = "."\ncommand = {json.dumps(f"{PYTHON} -S app.py")}\nhost = "{folder.name}.test"\n'
    table += 'replicas = 1\nheartbeat-path = "/"\nheartbeat-timeout = 20\nbake = 0\nskew-window = 0\n'
    text = f'[project]\nname = "{folder.name}"\n[service.{folder.name}]\n{table}{lines}'
    return write_files(folder, {"app.py": APP, "lb.toml": text})


def read_problems(lb):
    return json.loads(run_cli(lb, "status", "--json").stdout)["status"]["problems"]


def test_each_problem_is_named_until_its_advice_is_followed(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    installation = SwitchedInstallation(tmp_path)
    env = {**installation.env, "XDG_STATE_HOME": str(tmp_path / "state")}

    with LoadBalancer("--backend", "process", "--empty", replicas=None, env=env) as lb:
        for name, (lines, _, _) in PROJECTS.items():
            file = write_project(tmp_path / name, lines) / "lb.toml"
            installation.earlier.run("up", "--config", str(file), "--url", url_of(lb))
        assert lb.call("GET", "/order", None, {"Host": "data.test"}).status == 200

        installation.upgrade()
        installation.earlier.run("hot-restart", "--url", url_of(lb))
        lb.wait_for(LogCode.STATE_UPGRADED)

        assert sorted(problem["services"] for problem in read_problems(lb)) == [[name] for name in PROJECTS]
        for name, (_, words, fixed) in PROJECTS.items():
            with chdir(write_project(tmp_path / name, fixed)):
                assert_mentions(run_cli(lb, "status").stderr, *words)
                assert_succeeds(run_cli(lb, "up"))

        assert read_problems(lb) == []
