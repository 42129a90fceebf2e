"""Commands ask before they remove a container with data, and the advised volume starts with that data."""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, remove_fleet_state
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.anonymous_volumes import remove_anonymous_volumes
from tests.support.docker.balancer import DockerBalancer
from tests.support.docker.engine import ID_FORMAT, list_containers
from tests.support.docker.user_project import BASE_IMAGE
from tests.support.harness import CommandResult, eventually, loadbalancer
from tests.support.shop_project import get, run_in

APP = """\
import json, os, signal, sqlite3
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        rows = []
        if self.path.startswith("/rows"):
            with sqlite3.connect("/data/rows.db") as db:
                db.execute("create table if not exists rows (text)")
                db.executemany("insert into rows values (?)", [[row] for row in self.path.split("/")[2:]])
                rows = [text for text, in db.execute("select text from rows")]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(rows).encode())

def save(*_):
    with sqlite3.connect("/data/rows.db") as db:
        db.execute("create table if not exists rows (text)")
        db.execute("insert into rows values ('saved')")
    os._exit(0)

signal.signal(signal.SIGTERM, save)
HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""

FAILS_WITH_ROWS = 'command = "test ! -e /data/rows.db && exec python /app.py"'


class Notes:
    """A project whose program runs as an ordinary user, and keeps its rows in /data."""

    def __init__(self, lb: DockerBalancer, name: str, directory: Path) -> None:
        self.lb = lb
        self.name = name
        self._directory = directory

    def build(
        self, instruction: str = "", stop_signal: str = "SIGKILL", database: str = "/data/rows.db"
    ) -> None:
        (self._directory / "app.py").write_text(APP.replace("/data/rows.db", database))
        (self._directory / "Dockerfile").write_text(
            f"FROM {BASE_IMAGE}\nRUN install -d -o 1234 /data\n{instruction}\nCOPY app.py /\nUSER 1234\n"
            f'STOPSIGNAL {stop_signal}\nCMD ["python", "/app.py"]\n'
        )
        docker("build", "--tag", self.name, str(self._directory))

    def up(self, *keys: str, yes: bool = False, skew_window: int = 0) -> CommandResult:
        table = [f"[service.{self.name}]", 'host = "shop.test"', f'image = "{self.name}"', "bake = 0", *keys]
        (self._directory / "lb.toml").write_text("\n".join([*table, f"skew-window = {skew_window}"]))
        return run_in(self._directory, self.lb, "up", *(["--yes"] if yes else []))

    def down(self) -> CommandResult:
        return run_in(self._directory, self.lb, "down")

    def run(self, *arguments: str) -> CommandResult:
        return loadbalancer(*arguments, "--service", self.name, "--url", url_of(self.lb))

    def add(self, *rows: str) -> list[str]:
        """Store the rows, and return all that the responding replica has."""
        return list(json.loads(get(self.lb, "/".join(["/rows", *rows])).body))


@pytest.fixture
def notes(fleet: str, tmp_path: Path, images: None) -> Iterator[Notes]:
    with DockerBalancer(fleet, replicas=1) as lb:
        yield Notes(lb, fleet, tmp_path)

    remove_fleet_state(f"{fleet}.{fleet}")
    remove_anonymous_volumes(f"{fleet}.{fleet}")
    for volume in docker("volume", "ls", "--quiet", "--filter", f"name=^{fleet}-data").split():
        docker("volume", "rm", volume)
    docker("rmi", "--force", fleet)


def read_advice(result: CommandResult) -> str:
    """Return the key with which a refused command says to keep the data."""
    assert result.returncode == 1, result.stderr
    assert "/data/rows.db" in result.stderr
    (advice,) = re.findall(r"volume = \[.*?\]", result.stderr)
    return str(advice)


def test_advised_volume_keeps_the_rows_through_a_failure_and_a_rollback(notes: Notes) -> None:
    notes.build()
    assert_succeeds(notes.up("replicas = 1"))
    notes.add("1")
    volume = read_advice(notes.up("replicas = 1", 'env = ["A=1"]'))
    assert read_advice(notes.run("deploy", "--env", "A=1")) == volume

    # Another service could create the volume before it is filled.
    other = (f"[service.{notes.name}-other]", 'host = "other.test"', f'image = "{notes.name}"', volume)
    assert notes.up("replicas = 1", volume, *other).error_code is ErrorCode.VOLUME_IN_USE

    assert notes.up("replicas = 1", volume, 'release-command = "false"').returncode == 1
    assert notes.add("2") == ["1", "2"]

    assert_succeeds(notes.up("replicas = 1", volume))
    assert notes.add("3") == ["1", "2", "3"]

    result = notes.run("rollback")
    assert_succeeds(result)
    assert "warning" not in result.stderr
    assert notes.add("4") == ["1", "2", "3", "4"]

    # The first version mounts the volume without naming it, and its successors must not lose it unasked.
    refused = notes.up("replicas = 1", "start-timeout = 99")
    assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
    assert f'"{notes.name}-data:/data"' in refused.stderr
    assert_succeeds(notes.run("deploy", "--env", "A=1", "--bake", "0"))
    assert notes.add() == ["1", "2", "3", "4"]


def test_old_program_finds_its_moved_database_after_a_failure_and_a_rollback(notes: Notes) -> None:
    code = "RUN install -d -o 1234 /app && touch /app/views.py"
    notes.build(code, database="/app/rows.db")
    assert_succeeds(notes.up())
    notes.add("1")

    notes.build(code, database="/app/data/rows.db")
    advice = notes.up().stderr
    (volume,) = re.findall(r"volume = \[.*?\]", advice)
    (move,) = re.findall(r"loadbalancer exec .*", advice)
    assert_succeeds(loadbalancer("exec", "--url", url_of(notes.lb), *shlex.split(move)[2:]))

    assert notes.up(volume, 'release-command = "false"').returncode == 1
    assert notes.add("2") == ["1", "2"]
    assert_succeeds(notes.run("restart"))
    assert notes.add("3") == ["1", "2", "3"]

    assert_succeeds(notes.up(volume))
    assert notes.add("4") == ["1", "2", "3", "4"]
    assert_succeeds(notes.run("rollback"))
    assert notes.add() == ["1", "2", "3", "4"]
    assert "stopped container" not in notes.run("status").stderr


@pytest.mark.long
def test_every_command_that_removes_the_container_asks(notes: Notes) -> None:
    notes.build()
    assert_succeeds(notes.up("replicas = 1"))
    assert_succeeds(notes.up("replicas = 1", 'env = ["A=1"]'))
    notes.add("1")

    for result in (notes.run("rollback"), notes.run("scale", "0"), notes.down()):
        read_advice(result)
    assert_succeeds(notes.run("restart"))
    assert_succeeds(notes.up("replicas = 1", 'env = ["A=1"]', "start-timeout = 99"))
    assert notes.add() == ["1"]

    assert_succeeds(notes.up("replicas = 1", 'env = ["A=2"]', 'disposable = "/data"'))
    assert notes.add() == []


@pytest.mark.long
@pytest.mark.parametrize("instruction", ["", "VOLUME /data"])
def test_the_databases_of_all_replicas_are_kept(notes: Notes, instruction: str) -> None:
    notes.build(instruction)
    assert_succeeds(notes.up("replicas = 2", 'policy = "round-robin"'))
    for row in "1234":
        notes.add(row)

    volume = read_advice(notes.up("replicas = 2", 'env = ["A=1"]'))
    assert notes.up("replicas = 1", volume).error_code is ErrorCode.CONFIRMATION_REQUIRED
    result = notes.up("replicas = 1", volume, yes=True)
    assert_succeeds(result)

    (kept,) = set(re.findall(rf"{notes.name}-data-[\w-]+", result.stderr))
    query = "sqlite3.connect('/data/rows.db').execute('select * from rows')"
    script = f"import sqlite3; print(*(row for row, in {query}))"
    others = docker("run", "--rm", "--volume", f"{kept}:/data", BASE_IMAGE, "python", "-c", script).split()
    assert sorted([*notes.add(), *others]) == list("1234")


def test_a_first_row_during_the_deployment_of_an_existing_volume_is_kept(notes: Notes) -> None:
    docker("volume", "create", f"{notes.name}-data")
    notes.build()
    assert_succeeds(notes.up("replicas = 1"))
    get(notes.lb, "/")  # A replica that has served a page outlives its replacement by the skew window.

    # The release command runs after the volume has been looked at, and while the old replica serves.
    write = f"import urllib.request as u; u.urlopen('http://{notes.name}:5000/rows/late')"
    volume = f'volume = "{notes.name}-data:/data"'
    release = f'''release-command = """python -c "{write}" """'''
    result = notes.up("replicas = 1", volume, release, skew_window=3)

    assert_succeeds(result)

    container = notes.lb.wait_for(LogCode.CONTAINER_KEPT)["container"]
    assert container in notes.run("status").stderr
    assert "A /data/rows.db" in docker("diff", container)


def test_a_new_version_asks_about_the_data_of_a_sleeping_site(notes: Notes) -> None:
    sleeps = ("target-concurrency = 5", "min-replicas = 0", "max-replicas = 1", "sleep-after = 1")
    notes.build(stop_signal="SIGTERM")
    assert_succeeds(notes.up(*sleeps))
    notes.lb.wait_for(LogCode.CONTAINER_KEPT)

    for refused in (notes.up(*sleeps, 'env = ["A=1"]'), notes.run("deploy", "--env", "A=1")):
        read_advice(refused)
    assert notes.add() == ["saved"]


def test_a_new_version_asks_about_the_data_of_a_replica_that_is_down(notes: Notes) -> None:
    notes.build()
    assert_succeeds(notes.up(FAILS_WITH_ROWS))
    notes.add("1")

    docker("kill", *list_containers(f"{notes.name}.{notes.name}"))
    notes.lb.wait_for(LogCode.REPLICA_DOWN, service=notes.name)
    read_advice(notes.up())


def test_a_backup_fails_until_the_database_is_in_a_volume(notes: Notes, tmp_path_factory) -> None:
    docker("volume", "create", f"{notes.name}-data")
    notes.build()
    assert_succeeds(notes.up())
    notes.add("1")
    backup = ("backup", str(tmp_path_factory.mktemp("backup") / "server.tar"), "--url", url_of(notes.lb))

    failed = loadbalancer(*backup)
    assert failed.error_code is ErrorCode.INCOMPLETE_BACKUP
    assert "disposable" in failed.stderr

    # The first choice of a name is taken, and that volume would get no copy.
    assert_succeeds(notes.up(read_advice(failed)))
    assert notes.add() == ["1"]
    assert_succeeds(loadbalancer(*backup))


def test_volume_that_precedes_the_first_row_outlasts_a_rollback(notes: Notes) -> None:
    notes.build()
    assert_succeeds(notes.up("replicas = 1"))
    assert_succeeds(notes.up("replicas = 1", f'volume = "{notes.name}-data:/data"'))
    notes.add("1")

    assert_succeeds(notes.run("rollback"))
    assert notes.add("2") == ["1", "2"]

    refused = notes.up("replicas = 1", 'env = ["A=1"]')
    assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
    assert f"{notes.name}-data:/data" in refused.stderr
    assert_succeeds(notes.up("replicas = 1", 'env = ["A=1"]', yes=True))


def test_rollback_is_refused_after_a_widening_but_finds_a_replaced_volume(notes):
    inner, wide, renamed = (f"{notes.name}-data{rest}" for rest in ("-in:/data/in", ":/data", "-new:/data"))
    notes.build()
    assert_succeeds(notes.up("replicas = 1", f'volume = "{inner}"'))
    assert_succeeds(notes.up("replicas = 1", f'volume = "{wide}"', yes=True))
    notes.add("1")

    refused = notes.run("rollback", "--yes")
    assert refused.error_code is ErrorCode.VOLUME_OUTDATED
    assert wide in refused.stderr

    assert_succeeds(notes.up("replicas = 1", f'volume = "{renamed}"', yes=True))
    assert notes.add() == []
    assert_succeeds(notes.run("rollback", "--yes"))
    assert notes.add() == ["1"]


def test_volume_gets_what_the_program_saves_when_it_stops(notes: Notes) -> None:
    notes.build(stop_signal="SIGTERM")
    assert_succeeds(notes.up("replicas = 1"))

    failed = notes.up("replicas = 1", f'volume = "{notes.name}-data:/data"', 'release-command = "false"')

    assert failed.returncode == 1
    assert notes.add() == ["saved"]


def test_restart_returns_to_a_container_that_saves_only_when_it_stops(notes: Notes) -> None:
    notes.build(stop_signal="SIGTERM")
    assert_succeeds(notes.up())
    first = list_containers(f"{notes.name}.{notes.name}", ID_FORMAT)

    result = notes.run("restart")
    assert_succeeds(result)
    assert "earlier container" in result.stderr
    assert notes.add() == ["saved"]
    eventually(lambda: list_containers(f"{notes.name}.{notes.name}", ID_FORMAT) == first, "only it runs")

    assert_succeeds(notes.run("restart"))
    assert notes.add() == ["saved", "saved"]


def test_failed_copy_starts_the_same_container_again(notes: Notes) -> None:
    notes.build()
    assert_succeeds(notes.up("replicas = 1"))
    notes.add("1")

    # The engine cannot create the second volume, whose name is too long for a directory.
    volumes = [f"{notes.name}-data:/data", f"{notes.name}-data{'a' * 255}:/other"]
    assert notes.up("replicas = 1", f"volume = {json.dumps(volumes)}").returncode == 1

    notes.lb.wait_for(LogCode.VOLUME_SEEDING_INTERRUPTED)
    assert notes.add("2") == ["1", "2"]
