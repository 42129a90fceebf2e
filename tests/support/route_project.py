"""A project whose `/admin` can have a route with a password."""

import json
from contextlib import chdir
from pathlib import Path

from tests.support.deployments import run_cli
from tests.support.folders import write_files
from tests.support.harness import PYTHON, HttpResponse, LoadBalancer
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY

ADMIN = 'route."/admin".basic-auth-file = ".htpasswd"'
ADMIN_PATHS = "/admin /admin/ //admin/ /%61dmin/index.html /admin.json /a/../admin/"

_FILES = {"index.html": "home", "admin/index.html": "secret", "admin.json": "secret", ".htpasswd": ANN_ENTRY}
_FILE_SERVER = f"{PYTHON} -S -m http.server $PORT --bind 127.0.0.1"


def list_statuses(lb: LoadBalancer, targets: str, headers: dict[str, str] | None = None) -> set[int]:
    """Return the statuses of several requests for each target, which reach every proxy process."""
    headers = {"Host": "shop.test", **(headers or {})}
    return {lb.call("GET", target, None, headers).status for target in targets.split() * 4}


class RouteProject:
    """A folder that Python's file server serves at the host `shop.test`."""

    def __init__(self, lb: LoadBalancer, folder: Path) -> None:
        self._lb = lb
        self._folder = folder

    def write(self, lines: str, command: str = _FILE_SERVER) -> None:
        table = f'[service.shop]\nfolder = "."\ncommand = {json.dumps(command)}\nhost = "shop.test"\n'
        table += 'replicas = 1\nheartbeat-path = "/"\nheartbeat-timeout = 20\nbake = 0\nskew-window = 0\n'
        write_files(self._folder, {**_FILES, "lb.toml": f'[project]\nname = "shop"\n{table}{lines}'})

    def up(self, lines: str, command: str = _FILE_SERVER, status: int = 0) -> str:
        self.write(lines, command)
        return self.run("up", status=status)

    def run(self, *arguments: str, status: int = 0) -> str:
        with chdir(self._folder):
            result = run_cli(self._lb, *arguments)
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def get(self, target: str, headers: dict[str, str] | None = None) -> HttpResponse:
        return self._lb.call("GET", target, None, {"Host": "shop.test", **(headers or {})})

    def assert_protected(self) -> None:
        assert list_statuses(self._lb, ADMIN_PATHS) == {401}
        assert self.get("/admin/", ANN_CREDENTIALS).body == b"secret"
        assert self.get("/").body == b"home"
