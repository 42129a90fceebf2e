"""No spelling of a path avoids a route's password or its security policy, before Django, Express and Rails.

The tests install Express from npm, and need Debian's `ruby-railties` and `puma`.
"""

import asyncio
import random
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from analysis.harness.http3_client import connect_http3
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer, request
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY
from tests.support.path_spellings import generate_spellings
from tests.support.stepwise_clients import open_client, read_rest

pytestmark = pytest.mark.long

EXPRESS = """
const express = require("express");
const app = express();
const user = (request) => request.get("remote-user") ?? request.get("remote_user") ?? "nobody";
app.get(["/admin", "/admin/users"], (request, response) => response.send(`secret for ${user(request)}`));
app.use(express.static("public", { extensions: ["html"] }));
app.use((request, response) => response.send(`public for ${user(request)}`));
app.listen(process.env.PORT, "127.0.0.1");
"""

RAILS = """
require "rails"
require "action_controller/railtie"

class Shop < Rails::Application
  config.root = __dir__
  config.eager_load = false
  config.secret_key_base = "test"
  config.logger = Logger.new(nil)
  config.hosts.clear
end
Shop.initialize!

class PagesController < ActionController::Base
  def admin = render(plain: "secret for #{request.headers["HTTP_REMOTE_USER"] || "nobody"}")
  def other = render(plain: "public for #{request.headers["HTTP_REMOTE_USER"] || "nobody"}")
end

Shop.routes.draw do
  get "/admin", to: "pages#admin"
  get "/admin/users", to: "pages#admin"
  get "/(*rest)", to: "pages#other"
end
run Shop
"""

DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import Http404, HttpResponse
from django.urls import re_path
from django.views.static import serve

settings.configure(ROOT_URLCONF=__name__, SECRET_KEY="test", ALLOWED_HOSTS=["*"])

def admin(request):
    return HttpResponse(f"secret for {request.headers.get('Remote-User', 'nobody')}")

def other(request, path):
    for name in (path, f"{path}index.html", f"{path}.html"):
        try:
            return serve(request, name, "public")
        except (Http404, ValueError):
            pass
    return HttpResponse(f"public for {request.headers.get('Remote-User', 'nobody')}")

urlpatterns = [re_path("^admin(?:/users)?/?$", admin), re_path("^(?P<path>.*)$", other)]
application = get_wsgi_application()
"""

COMMANDS = {
    "django": f"{PYTHON} -m gunicorn --bind 127.0.0.1:$PORT site_app",
    "express": "node app.js",
    "rails": "puma --bind tcp://127.0.0.1:$PORT",
}
PROGRAMS = {"django": (), "express": ("npm",), "rails": ("rails", "puma")}
ODD_SPELLINGS = {"django": "/%61dmin", "express": "/ADMIN", "rails": "/admin.json"}
PAGES = ("files/index.html", "docs/index.html", "report.html")
ROUTES = ("/admin", "/files", "/docs/index.html", "/report.html")
FORGED = {"remote-user": "root", "remote_user": "root"}


def list_targets() -> list[str]:
    rng = random.Random(1)
    paths = ("admin", "admin/users", "files", "docs", "docs/index", "report", *PAGES)
    targets = set()
    for seed, path in enumerate(paths):
        spellings = [f"/{path}", f"//{path}", f"/./{path}", f"/%{ord(path[0]):x}{path[1:]}"]
        for suffix in ("", "/", "//", ".json", ".html", "%2ejson", ".", "/.", ";a", "%20", "?a"):
            targets |= {cased + suffix for text in spellings for cased in (text, text.upper())}
        targets.update(rng.sample(list(generate_spellings(path, seed)), 40))
    return sorted(targets)


def fetch(port: int, version: str, target: str, headers: dict[str, str]) -> bytes:
    with closing(open_client(port, version, tls=True)) as client:
        client.start(target, headers=headers)
        client.read_status()
        return read_rest(client)


async def fetch_all(port: int, version: str, targets: list[str], headers: dict[str, str]) -> list[bytes]:
    if version != "3":
        return await asyncio.to_thread(lambda: [fetch(port, version, target, headers) for target in targets])

    fields = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
    async with connect_http3(port) as client:
        return [(await client.request(target, fields=fields)).body for target in targets]


def write_application(folder: Path, framework: str) -> None:
    for program in PROGRAMS[framework]:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")

    pages = {f"public/{page}": "secret page" for page in PAGES}
    write_files(
        folder, {"site_app.py": DJANGO, "app.js": EXPRESS, "config.ru": RAILS, "package.json": "{}", **pages}
    )
    if framework == "express":
        subprocess.run(["npm", "install", "--no-audit", "--no-fund", "express@5.3.0"], cwd=folder, check=True)


@pytest.mark.parametrize("framework", COMMANDS)
async def test_nothing_is_served_without_the_password(tmp_path: Path, framework: str) -> None:
    write_application(tmp_path, framework)
    lines = [f"command = 'env --chdir \"{tmp_path}\" {COMMANDS[framework]}'", "start-timeout = 120"]
    lines += [f"route.'{route}'.basic-auth = '{ANN_ENTRY}'" for route in ROUTES]
    write_files(tmp_path, {"lb.toml": "\n".join(lines)})
    options = ("--config", str(tmp_path / "lb.toml"), "--workers", "2", "--tls-local", "--http3")
    targets = list_targets()

    with LoadBalancer(*options, "--eject-after", "0", replicas=1) as lb:
        # The check means something only if the framework itself serves the content under many spellings.
        port = int(lb.wait_for("replica_up")["address"].rpartition(":")[2])
        reached = {target for target in targets if b"secret" in request(port, "GET", target).body}
        assert {"/docs/", "/report", ODD_SPELLINGS[framework]} <= reached
        assert len(reached) >= 100

        for version in ("1.1", "2", "3"):
            bodies = await fetch_all(lb.port, version, targets, FORGED)
            leaks = [target for target, body in zip(targets, bodies, strict=True) if b"secret" in body]
            assert leaks == [], version
            assert b"root" not in b"".join(bodies)

            admitted = await fetch_all(lb.port, version, ["/admin", "/docs/", "/a"], FORGED | ANN_CREDENTIALS)
            assert admitted == [b"secret for ann", b"secret page", b"public for nobody"]


@pytest.mark.parametrize("framework", ["django", "express"])
def test_nothing_is_served_without_the_security_policy(tmp_path: Path, framework: str) -> None:
    write_application(tmp_path, framework)
    lines = [f"command = 'env --chdir \"{tmp_path}\" {COMMANDS[framework]}'", "start-timeout = 120"]
    lines += [f"route.'{route}'.response-header = 'Content-Security-Policy: sandbox'" for route in ROUTES]
    write_files(tmp_path, {"lb.toml": "\n".join(lines)})

    with LoadBalancer("--config", str(tmp_path / "lb.toml"), "--eject-after", "0", replicas=1) as lb:
        responses = {target: request(lb.port, "GET", target) for target in list_targets()}
        assert "Content-Security-Policy" not in request(lb.port, "GET", "/files.html").headers

    reached = {target: response for target, response in responses.items() if b"secret" in response.body}
    assert len(reached) >= 100
    assert [
        target for target in reached if reached[target].headers["Content-Security-Policy"] != "sandbox"
    ] == []
