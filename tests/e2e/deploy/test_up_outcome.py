"""What `up` reports about a service that does not simply serve, and the steps of Getting started."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, CommandResult, LoadBalancer, eventually, loadbalancer

ROOT = Path(__file__).parents[3]

APP = """
import os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(STATUS if self.path == "/" else 200)
        self.end_headers()

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

TABLE = f"""
[service.shop]
folder = "."
command = '{PYTHON} -S app.py'
replicas = 1
skew-window = 0
"""


@pytest.fixture
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        yield lb


def run_up(lb: LoadBalancer, project: Path) -> CommandResult:
    return loadbalancer("up", "--config", str(project / "lb.toml"), "--url", url_of(lb))


def write_shop(directory: Path, status: int) -> Path:
    return write_files(directory / "shop", {"app.py": APP.replace("STATUS", str(status)), "lb.toml": TABLE})


def test_up_fails_until_a_failing_service_is_repaired(lb: LoadBalancer, tmp_path: Path) -> None:
    shop = write_shop(tmp_path, 500)
    first = run_up(lb, shop)
    assert (first.error_code, "LOGGING" in first.stderr) == (ErrorCode.DEPLOYMENT_FAILED, True)
    assert {lb.call("GET", "/").status for _ in range(20)} == {500}
    eventually(
        lambda: lb.call("GET", "/lb/status").json["message"]["services"][0]["state"] == "failing",
        "the status counts the failed requests",
    )
    unchanged = run_up(lb, shop)
    assert (unchanged.returncode, url_of(lb) in unchanged.stdout) == (1, False)
    assert "500" in unchanged.stderr

    assert_succeeds(run_up(lb, write_shop(tmp_path, 200)))
    assert lb.call("GET", "/").status == 200


@pytest.mark.wording
def test_up_does_not_say_that_a_service_in_maintenance_serves(lb: LoadBalancer, tmp_path: Path) -> None:
    shop = write_shop(tmp_path, 200)
    assert run_up(lb, shop).stdout.endswith(f"Version 1 of shop is serving at {url_of(lb)}\n")
    assert_succeeds(loadbalancer("pause", "--maintenance", "--url", url_of(lb)))
    result = run_up(lb, shop)
    assert_succeeds(result)
    assert "is in maintenance" in result.stdout


@pytest.mark.wording
def test_up_waits_for_added_replicas(lb: LoadBalancer, tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    app = f"import os\nassert not os.path.exists({str(broken)!r})\n{APP.replace('STATUS', '200')}"

    def scale(count: int) -> str:
        table = TABLE.replace("replicas = 1", f"replicas = {count}")
        result = run_up(lb, write_files(tmp_path / "shop", {"app.py": app, "lb.toml": table}))
        assert_succeeds(result)
        return result.stderr

    scale(1)
    assert "warning" not in scale(2)
    assert lb.call("GET", "/lb/status").json["message"]["services"][0]["up"] == 2
    broken.touch()
    assert "warning: shop: 2 of 3 replicas are in rotation: " in scale(3)
    assert_succeeds(loadbalancer("pause", "--maintenance", "--url", url_of(lb)))
    assert "warning: shop: only 2 of 4 replicas are up" in scale(4)


def test_failed_up_names_the_service_that_it_has_deployed(lb: LoadBalancer, tmp_path: Path) -> None:
    table = TABLE + '[service.blog]\nhost = "blog.test"\nstatic = "public"\n'
    files = {"lb.toml": table, "app.py": "raise SystemExit('NO_DATABASE')", "public/index.html": ""}
    result = run_up(lb, write_files(tmp_path / "shop", files))
    assert (result.returncode, result.stderr.count("NO_DATABASE")) == (1, 1)
    assert f"http://blog.test:{lb.port}" in result.stdout


@pytest.mark.wording
def test_rollback_says_what_it_undoes(lb: LoadBalancer, tmp_path: Path) -> None:
    table = '[service.site]\nstatic = "."\n'
    site = tmp_path / "site"
    for page in ("first", "second"):
        assert_succeeds(run_up(lb, write_files(site, {"lb.toml": table, "index.html": page})))
    result = run_up(lb, write_files(site, {"lb.toml": f'{table}response-header = "A: 1"'}))
    assert "site: response-header" in result.stdout
    assert lb.call("GET", "/").headers["A"] == "1"

    result = loadbalancer("rollback", "--url", url_of(lb))
    assert_succeeds(result)
    assert "undoing version 3 (response-header changed)" in result.stderr
    assert f"back at version 2. The next `loadbalancer up --url {url_of(lb)}` deploys" in result.stdout
    response = lb.call("GET", "/")
    assert (response.body, "A" in response.headers) == (b"second", False)

    assert_succeeds(loadbalancer("rollback", "1", "--url", url_of(lb)))
    assert lb.call("GET", "/").body == b"first"
    assert "rolled back in version" in run_up(lb, site).stderr


def test_failed_up_quotes_the_file_and_line_and_only_the_failing_request(
    lb: LoadBalancer, tmp_path: Path
) -> None:
    shop = write_shop(tmp_path, 200)
    assert_succeeds(run_up(lb, shop))

    lines = run_up(lb, write_files(shop, {"app.py": "\ndef home()"})).stderr.splitlines()
    assert {'      File "app.py", line 2', "        def home()"} <= set(lines)
    assert b"home" not in lb.call("GET", "/lb/health").body

    app = "print('BOOTING', flush=True)" + APP.replace("STATUS", "(print('NO_TABLE', flush=True) or 500)")
    errors = run_up(lb, write_files(shop, {"app.py": app})).stderr
    assert (errors.count("NO_TABLE"), errors.count("BOOTING")) == (1, 0)


def test_only_a_single_page_application_needs_an_index(lb: LoadBalancer, tmp_path: Path) -> None:
    table = '[service.site]\nstatic = "dist"\n'
    site = write_files(tmp_path / "site", {"lb.toml": table + "spa = true", "dist/server.js": "code"})

    refused = run_up(lb, site)
    assert (refused.returncode, "index.html" in refused.stderr) == (1, True)
    assert lb.call("GET", "/server.js").status != 200

    assert_succeeds(run_up(lb, write_files(site, {"lb.toml": table})))
    assert lb.call("GET", "/server.js").status == 200
