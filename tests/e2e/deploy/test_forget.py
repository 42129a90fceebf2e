"""`forget` asks before it deletes what a process has written outside its persistent paths."""

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer, loadbalancer
from tests.support.shop_project import get

APP = """
import os, pathlib
pathlib.Path("config.json").write_text("{}")
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/order":
            pathlib.Path("orders.json").write_text("[1]")
        self.send_response(200)
        self.end_headers()

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

TABLE = f"""
[service.shop]
host = "shop.test"
folder = "."
command = '{PYTHON} -S app.py'
replicas = 1
"""


@pytest.mark.parametrize(("key", "asks"), [("", True), ('disposable = "orders.json"', False)])
def test_forget_asks_about_data_but_not_about_generated_files(tmp_path, monkeypatch, key, asks):
    def run(*arguments):
        return loadbalancer(*arguments, "--url", url_of(lb))

    monkeypatch.chdir(tmp_path)
    write_files(tmp_path, {"app.py": APP, "lb.toml": TABLE + key})
    with LoadBalancer("--empty", "--backend", "process", replicas=None) as lb:
        assert_succeeds(run("up"))
        assert_succeeds(run("scale", "2"))
        assert get(lb, "/order").status == 200
        assert_succeeds(run("down"))

        if asks:
            refused = run("forget", "shop")
            assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
            assert "deleted: orders.json\n" in refused.stderr
            assert list(lb.state_folder.rglob("orders.json"))

        assert_succeeds(run("forget", "shop", *["--yes"] * asks))
        assert not list(lb.state_folder.rglob("orders.json"))
