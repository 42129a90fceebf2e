"""A project with several services, for tests of `up`."""

from pathlib import Path
from typing import Any

from tests.support.deployments import url_of
from tests.support.folders import write_files
from tests.support.harness import (
    HEARTBEAT_TIMEOUT,
    PYTHON,
    CommandResult,
    HttpResponse,
    LoadBalancer,
    loadbalancer,
)

APP = """
import json, os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps([CODE, os.environ["KEY"], sorted(os.listdir())]).encode())

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

SHOP = f"""
[service.shop]
host = "shop.test"
folder = "."
env-file = "secrets"
command = '{PYTHON} -S app.py'
replicas = 1
heartbeat-timeout = {HEARTBEAT_TIMEOUT}
static = {{"/static" = "public"}}
"""


def write_shop(directory: Path, number: int, options: str = "") -> Path:
    files = {
        "app.py": APP.replace("CODE", str(number)),
        "secrets": f"KEY=secret-{number}",
        "public/number.txt": str(number),
        "lb.toml": SHOP + options,
    }
    return write_files(directory, files)


def run_in(project: Path, lb: LoadBalancer, *arguments: str) -> CommandResult:
    return loadbalancer(*arguments, "--config", str(project / "lb.toml"), "--url", url_of(lb))


def get(lb: LoadBalancer, path: str, host: str = "shop.test") -> HttpResponse:
    return lb.call("GET", path, None, {"Host": host})


def assert_shop_serves(lb: LoadBalancer, number: int) -> None:
    assert get(lb, "/").json == [number, f"secret-{number}", ["app.py", "public"]]
    assert get(lb, "/static/number.txt").body == str(number).encode()


def describe(lb: LoadBalancer, path: str, service: str = "shop") -> Any:
    return lb.call("GET", f"/lb/services/{service}/{path}").json["message"]
