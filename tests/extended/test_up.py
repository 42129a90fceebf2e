"""`up`, `down` and `env` with processes. `tests/unit/control/change_machine.py` interrupts them."""

from pathlib import Path

from tests.extended.test_shipping import assert_succeeds, url_of
from tests.harness import PYTHON, CommandResult, HttpResponse, LoadBalancer, loadbalancer
from tests.unit.artifacts.test_folders import write_files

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
command = "{PYTHON} -S app.py"
replicas = 1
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


def list_replicas(lb: LoadBalancer) -> list[str]:
    return list(lb.call("GET", "/lb/services/shop/rep").json["message"]["replicas"])


def assert_shop_serves(lb: LoadBalancer, number: int) -> None:
    assert get(lb, "/").json == [number, f"secret-{number}", ["app.py", "public"]]
    assert get(lb, "/static/number.txt").body == str(number).encode()


def test_up_deploys_code_settings_and_access_controls_as_one_version(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1, 'private = "/debug"')
    with LoadBalancer(replicas=1) as lb:
        output = assert_succeeds(run_in(shop, lb, "up"))
        assert_shop_serves(lb, 1)
        replicas = list_replicas(lb)
        assert_succeeds(run_in(shop, lb, "up"))
        assert list_replicas(lb) == replicas

        write_shop(shop, 2)
        assert_succeeds(run_in(shop, lb, "up", "--dry-run"))
        assert_shop_serves(lb, 1)
        output += assert_succeeds(run_in(shop, lb, "up"))
        assert_shop_serves(lb, 2)
        assert get(lb, "/debug").status == 200
        assert "secret-" not in output

        assert_succeeds(loadbalancer("rollback", "--service", "shop", "--url", url_of(lb)))
        assert get(lb, "/debug").status == 404
        assert_shop_serves(lb, 1)
        lb.kill()
        lb.start()
        assert get(lb, "/debug").status == 404
        assert_shop_serves(lb, 1)


def test_projects_share_a_server(tmp_path: Path) -> None:
    shop = write_shop(tmp_path / "shop", 1)
    table = '[service.blog]\nhost = "blog.test"\nstatic = "dist"\n'
    blog = write_files(tmp_path / "blog", {"lb.toml": table, "dist/index.html": "blog"})
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(shop, lb, "up"))
        assert_succeeds(run_in(blog, lb, "up"))
        assert run_in(write_shop(tmp_path / "copy", 2), lb, "up").returncode != 0
        assert_shop_serves(lb, 1)

        assert_succeeds(run_in(shop, lb, "down"))
        assert lb.call("GET", "/lb/services/shop/versions").status == 404
        assert get(lb, "/", "blog.test").body == b"blog"

        assert_succeeds(run_in(blog, lb, "down"))
        assert lb.call("GET", "/lb/health").status == 200
        assert_succeeds(run_in(shop, lb, "up"))
        assert_shop_serves(lb, 1)
