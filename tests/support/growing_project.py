"""A project that gets a cron job, a worker, an API and a host, as the tests of each backend grow it."""

import json
import re
import shlex
from pathlib import Path

from tests.support.assertions import assert_mentions
from tests.support.folders import write_files
from tests.support.sites import ProjectSite

PROGRAM = """
import http.server, os, sys, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(os.environ["NAME"].encode())
if sys.argv[1:]:
    time.sleep(3600)
http.server.ThreadingHTTPServer((os.environ["ADDRESS"], int(os.environ["PORT"])), Handler).serve_forever()
"""


def check_growing_project(site: ProjectSite, directory: Path, python: str, **image_keys: str) -> None:
    """Each edit keeps the site serving, if the user pastes the lines that `up` advises.

    Args:
        image_keys: The keys that name an image. Without them, the site is a folder with a Procfile.
    """
    write_files(directory, {"app.py": PROGRAM, "Procfile": f"web: {python} app.py\n"})

    # Neither kind of site has a `command`, so its web process is only implied.
    keys = (
        {**image_keys, "entrypoint": f"python -c {shlex.quote(PROGRAM)}"} if image_keys else {"folder": "."}
    )
    task = json.dumps("work" if image_keys else f"{python} app.py work")
    address = "0.0.0.0" if image_keys else "127.0.0.1"

    def make_table(name: str, *lines: str) -> str:
        table = {**keys, "env": [f"NAME={name}", f"ADDRESS={address}"], "replicas": 1, "bake": 0}
        table |= {"start-timeout": 90, "heartbeat-timeout": 20, "stop-timeout": 1}
        assignments = (f"{key} = {json.dumps(value)}" for key, value in table.items())
        return "\n".join([f"[service.{name}]", *assignments, *lines, ""])

    def up(*tables: str, status: int = 0) -> str:
        write_files(directory, {"lb.toml": "".join(tables)})
        return site.run("up", status=status)

    def find_advice(output: str) -> str:
        (line,) = set(re.findall(r"\b(?:web|procfile|host) = (?!false)\S+", output))
        return str(line)

    up(make_table("shop"))
    cron = f'[service.shop.cron.nightly]\nschedule = "0 3 * * *"\ncommand = {task}\n'
    output = up(make_table("shop"), cron, status=1)
    assert_mentions(output, "web process (removed)", "cron.nightly (added)", "404", "--yes")
    assert "take data" not in output
    assert site.get("/").body == b"shop"

    web = find_advice(output)
    tables = cron + f"[service.shop.process.worker]\ncommand = {task}\n"
    up(make_table("shop", web), tables, make_table("api", 'path = "/api"'))
    assert (site.get("/").body, site.get("/api").body) == (b"shop", b"api")

    hosted = make_table("shop", web, 'host = "shop.test"') + tables
    write_files(directory, {"lb.toml": hosted + make_table("api", 'path = "/api"')})
    output = site.run("up", "--dry-run")
    assert "shop.test/api will go to shop instead of api" in output

    assert "warning" not in up(hosted, make_table("api", 'path = "/api"', find_advice(output)))
    assert (site.get("/").body, site.get("/api").body) == (b"shop", b"api")

    site.run("down", "api")
    assert_mentions(
        up(make_table("shop")), "cron.nightly (removed)", "process.worker (removed)", "host (removed)"
    )
    assert site.get("/api", {"Host": "other.test"}).body == b"shop"
