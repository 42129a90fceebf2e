"""The services that a release runs before it is frozen. Each release gets the keys that it knows.

    default   from the server's file; `deploy` has set a variable, and `/add` has added a replica
    api       from the server's file, with an env file and a policy file
    shop      two versions, with a worker, a cron job, static files, data, passwords and routes
    blog      its last change has failed
    docs      only static files, for another network
    mirror    an external server that gets a secret header

`shop` and `blog` are projects in the releases that have `up`.
"""

from pathlib import Path
from typing import Any

from tests.support.folders import write_files
from tests.support.frozen.documents import parse_release

APP = """\
import json, os, sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        shown = {name: value for name, value in os.environ.items() if name.startswith("APP_")}
        shown["code"] = CODE
        if os.path.exists("data/orders.txt"):
            shown["orders"] = open("data/orders.txt").read()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(shown).encode())

    def do_POST(self):
        with open("data/orders.txt", "a") as orders:
            orders.write("one teapot")
        self.do_GET()

    def log_message(self, *values):
        pass

if "APP_BROKEN" in os.environ:
    sys.exit(1)
ThreadingHTTPServer((os.environ.get("LISTEN", "127.0.0.1"), int(os.environ["PORT"])), Handler).serve_forever()
"""

ENV_FILE = """\
# a comment
APP_PLAIN=two words # note
export APP_QUOTED="a\\nb # c"
APP_LITERAL='$APP_PLAIN ${APP_PLAIN}'
APP_REFERENCE=${APP_PLAIN}/ü
APP_DEFAULT=${UNSET_IN_TEST:-fallback}
"""

USERS = {
    "ann": "ann:$2b$04$254M7js69EUt3BQRjsiqHe97cM7Uzj9M/tPmzUYCbyGa0pZC4jPJ6",
    "bob": "bob:$2b$04$whCN7Ti1NAf.hrFHDjsPH.O43Bkl43J2vVabPUyeDj33ujWN9jpNS",
}
"""The entries for `view.PASSWORDS`."""

_COMMAND = 'command = "python3 -S app.py"'

# A stall of the machine must not replace a replica.
TIMEOUTS = "heartbeat-timeout = 20\nconnect-timeout = 10\ndrain-timeout = 1"


SHOP_REQUESTS = (
    ("1.0.0", "shop.test/\nshop.test/internal/ as ann"),
    ("1.0.1", "shop.test/ as bob"),
    ("1.0.2", "shop.test/static/edition.txt as ann"),
    ("1.13.0", "shop.test/admin/ as ann\nshop.test/admin/ as bob\nshop.test/office/ as ann"),
    ("1.13.0", "shop.test/old/page?a=1 as ann"),
    ("1.14.0", "shop.test/faq as ann\nshop.test/feed/ as ann\nshop.test/%C3%BCber%20uns as ann"),
)


class Scenario:
    """Writes the files of the services below `root`, as one release needs them."""

    shop = "shop"

    def __init__(self, release: str, root: Path, upstream_port: int) -> None:
        self.release = release
        self.root = root
        self._upstream_port = upstream_port

    def has(self, release: str) -> bool:
        """Return whether the scenario's release is this one or a later one."""
        return parse_release(self.release) >= parse_release(release)

    def _select(self, *lines: tuple[str, str]) -> str:
        return "".join(f"{text}\n" for since, text in lines if self.has(since))

    def _begin_table(self, name: str, replicas: int = 1) -> str:
        host = f"{name.partition('-')[0]}.test"
        return self._select(
            ("1.0.0", f'[service.{name}]\nhost = "{host}"\nreplicas = {replicas}\n{TIMEOUTS}'),
            ("1.0.2", "skew-window = 0"),
            ("1.2.0", "bake = 0"),
        )

    def write_server(self) -> None:
        """Write the server's own directory. Before 1.1.0, its file also has the shop."""
        text = self._select(
            ("1.0.0", f"{_COMMAND}\nreplicas = 1\n{TIMEOUTS}"),
            ("1.0.2", "skew-window = 0"),
            ("2.0.0", "public = true"),
        )
        text += self._begin_table("api") + self._select(
            ("1.0.0", _COMMAND),
            ("1.0.0", 'env-file = "api.env"\nprivate = ["/internal"]'),
            ("1.0.1", 'redirect-host = ["www.api.test"]'),
            ("1.7.0", "hedge-after = 5"),
            ("1.8.0", 'policy = "policy.py"'),
            ("1.0.2", '[service.docs]\nhost = "docs.test"\nstatic = "site"\nallow = ["192.0.2.0/24"]'),
            ("1.0.2", f'[service.mirror]\nhost = "mirror.test"\n{TIMEOUTS}\nrequest-header = ["X-Key: k1"]'),
            ("1.0.2", f'upstream = ["http://127.0.0.1:{self._upstream_port}"]'),
        )
        if not self.has("1.1.0"):
            text += self._build_shop_table(1)

        files = {"lb.toml": text, "app.py": APP.replace("CODE", "0"), "api.env": ENV_FILE}
        if self.has("1.0.2"):
            files["site/index.html"] = "manual"
        if self.release == "1.0.2":
            files["public/edition.txt"] = "0"
        if self.has("1.8.0"):
            files["policy.py"] = "def pick(key, replicas):\n    return replicas[0]\n"
        write_files(self.root / "server", files)

    def _describe_code(self, number: int) -> str:
        """Return the keys of the shop that depend on the backend."""
        return self._select(
            ("1.0.0", _COMMAND),
            ("1.0.2", 'static = { "/static" = "public" }'),
            ("1.1.0", 'folder = "."'),
            ("1.2.0", 'persist = ["data"]'),
        )

    def _build_shop_table(self, number: int) -> str:
        users = f"'{USERS['ann']}', '{USERS['bob']}'"
        table = self._begin_table(self.shop, replicas=2) + self._describe_code(number)
        table += self._select(
            ("1.0.0", f'env = ["APP_KEY=key-{number}"]\nprivate = ["/internal"]'),
            ("1.0.1", f'basic-auth = [{users}]\nallow = ["127.0.0.0/8"]\nrate-limit = "1000/s"'),
            ("1.0.1", f'answer-header = ["X-Edition: {number}"]'),
            ("1.10.0", 'max-memory-restart = "500M"'),
            ("1.0.2", '[service.shop.process.mailer]\ncommand = "sleep 3600"\nstop-timeout = 1'),
            ("1.0.2", '[service.shop.cron.report]\nschedule = "0 3 1 1 *"\ntimezone = "Europe/Berlin"'),
            ("1.0.2", f'command = "echo report {number}"'),
            ("1.13.0", f"[service.shop.route.\"/admin\"]\nbasic-auth = ['{USERS['ann']}']"),
            ("1.13.0", 'response-header = ["X-Area: admin"]'),
            ("1.13.0", '[service.shop.route."/office"]\nallow = ["192.0.2.0/24"]'),
            ("1.13.0", f'[service.shop.route."/old"]\nredirect = "/new-{number}"'),
            ("1.14.0", '[service.shop.route."/faq"]\nredirect = "/help#faq"'),
            ("1.14.0", '[service.shop.route."/feed/"]\nredirect = "/feed.xml"'),
            ("1.14.0", '[service.shop.route."/über uns"]\nredirect = "/about"'),
        )
        return table.replace("[service.shop.", f"[service.{self.shop}.")

    def write_shop(self, number: int) -> Path:
        files = {"app.py": APP.replace("CODE", str(number)), "public/edition.txt": str(number)}
        if self.has("1.1.0"):
            files["lb.toml"] = self._build_shop_table(number)
        return write_files(self.root / "shop", files)

    def write_blog(self, *, is_broken: bool) -> Path:
        table = self._begin_table("blog") + f'{_COMMAND}\nfolder = "."\n'
        if is_broken:
            table += 'env = ["APP_BROKEN=1"]\n'
        return write_files(self.root / "blog", {"app.py": APP.replace("CODE", "1"), "lb.toml": table})

    def build_outline(self) -> dict[str, Any]:
        """Return what `view.observe` looks at."""
        requests = self._select(
            ("1.0.0", "other.test/\napi.test/\napi.test/internal/"),
            ("1.0.1", "www.api.test/page"),
            ("1.0.2", "docs.test/\nmirror.test/"),
            ("1.1.0", "blog.test/"),
            *SHOP_REQUESTS,
        )

        services = {name: ["versions", "replicas"] for name in ("default", "api", "shop", "blog")}
        services |= {name: ["versions"] for name in ("docs", "mirror")}
        if self.has("1.0.2"):
            services["shop"] += ["workers", "cron"]
        return {"services": services, "requests": requests.splitlines()}
