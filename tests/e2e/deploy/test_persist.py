"""The data that process replicas write into their folder, and a folder that is lost."""

import json
import os
import re
import shutil
import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import (
    PYTHON,
    CommandResult,
    LoadBalancer,
    eventually,
    loadbalancer,
    quote_path,
)
from tests.support.shop_project import describe, get, run_in

APP = """
import json, os, sqlite3
from http.server import BaseHTTPRequestHandler, HTTPServer

database = sqlite3.connect("db.sqlite3", isolation_level=None, timeout=60)
database.execute("pragma journal_mode = MODE")
database.execute("create table if not exists rows (number integer primary key)")

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path[1:].isdigit():
            database.execute("insert or ignore into rows values (?)", [int(self.path[1:])])
            os.makedirs("media", exist_ok=True)
            open("media" + self.path, "w").close()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps([row[0] for row in database.execute("select * from rows")]).encode())

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

TABLE = f"""
[service.shop]
host = "shop.test"
folder = "."
command = '{PYTHON} -S app.py'
build-command = "touch bundle.js"
replicas = 1
keep-versions = 2
skew-window = 0
"""

RENAMING_APP = """
import os
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        rows = open("FILE").read() if os.path.exists("FILE") else ""
        if self.path[1:].isdigit():
            rows += self.path[1:]
            with open("FILE.tmp", "w") as file:
                file.write(rows)
            os.rename("FILE.tmp", "FILE")
        self.send_response(200)
        self.end_headers()
        self.wfile.write(rows.encode())

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
"""

PERSIST = 'persist = ["db.sqlite3", "media"]'


def up(
    lb: LoadBalancer, shop: Path, number: int, options: str, *flags: str, mode: str = "wal"
) -> CommandResult:
    write_files(shop, {"app.py": f"{APP.replace('MODE', mode)}# {number}", "lb.toml": TABLE + options})
    return run_in(shop, lb, "up", *flags)


def roll_back(lb: LoadBalancer) -> None:
    assert_succeeds(loadbalancer("rollback", "--service", "shop", "--url", url_of(lb)))


def find_folder(lb: LoadBalancer, service: str = "shop") -> Path:
    versions = describe(lb, "versions", service)["versions"]
    return Path(next(row["folder"] for row in versions if row["current"]))


@pytest.mark.parametrize(
    ("mode", "deployments"),
    [("wal", 2), *(pytest.param(mode, 12, marks=pytest.mark.long) for mode in ("wal", "delete"))],
)
def test_no_acknowledged_row_is_lost(tmp_path: Path, mode: str, deployments: int) -> None:
    acknowledged: list[int] = []
    stop = Event()

    def insert() -> None:
        while not stop.wait(0.02):
            assert get(lb, f"/{len(acknowledged)}").status == 200
            acknowledged.append(len(acknowledged))

    with LoadBalancer(replicas=1) as lb, ThreadPoolExecutor(1) as pool:
        assert_succeeds(up(lb, tmp_path, 0, "", mode=mode))
        writer = pool.submit(insert)
        try:
            eventually(lambda: len(acknowledged) > 3, "rows are written")
            for number in range(deployments):
                assert_succeeds(up(lb, tmp_path, number + 1, PERSIST, mode=mode))
            roll_back(lb)
        finally:
            stop.set()
        writer.result()
        assert get(lb, "/").json == acknowledged

        assert_succeeds(run_in(tmp_path, lb, "down"))
        assert lb.call("DELETE", "/lb/retired/shop").status == 200
        kept = Path(lb.wait_for(LogCode.PERSISTENT_DATA_KEPT)["folder"]) / "persistent"
        assert sorted(int(path.name) for path in (kept / "media").iterdir()) == acknowledged
        with closing(sqlite3.connect(kept / "db.sqlite3")) as database:
            assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
            assert database.execute("select count(*) from rows").fetchone() == (len(acknowledged),)


def list_uploads(lb: LoadBalancer, service: str = "shop") -> list[int]:
    return sorted(int(path.name) for path in (find_folder(lb, service) / "media").iterdir())


def test_following_the_advice_loses_no_file(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, ""))
        get(lb, "/7")
        assert_succeeds(up(lb, tmp_path, 1, "", "--yes"))
        get(lb, "/8")

        refused = up(lb, tmp_path, 2, "")
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        (advice,) = re.findall(r"persist = \[.*?\]", refused.stderr)
        get(lb, "/9")
        assert_succeeds(up(lb, tmp_path, 2, advice))
        assert (get(lb, "/").json, list_uploads(lb)) == ([8, 9], [7, 8, 9])

        # Two databases cannot be merged, so the older one is only kept.
        (older,) = find_folder(lb).parent.glob("conflicts/*/db.sqlite3")
        with closing(sqlite3.connect(older)) as database:
            assert database.execute("select * from rows").fetchall() == [(7,)]


def test_job_that_deletes_or_replaces_a_link_does_not_go_unnoticed(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, PERSIST))
        get(lb, "/7")
        shop = ("--url", url_of(lb), "--service", "shop")

        assert_succeeds(loadbalancer("run", *shop, "--", "find", "media", "-delete"))
        lb.wait_for(LogCode.PERSISTENT_LINK_RESTORED)
        assert list_uploads(lb) == [7]
        assert describe(lb, "status", "shop")["problems"] == []

        assert_succeeds(loadbalancer("run", *shop, "--", "sh", "-c", "rm -rf media; mkdir media"))
        advice = loadbalancer("status", *shop).stderr
        assert "loadbalancer scale shop.web=0" in advice
        assert "database" not in advice
        assert "target-concurrency" not in advice

        assert_succeeds(loadbalancer("scale", "shop.web=0", "--url", url_of(lb)))
        advice = loadbalancer("status", *shop).stderr
        assert f"then {find_folder(lb)}/media into its place" in advice
        assert "has gained the copy's new files" in advice
        assert "database" not in advice
        (find_folder(lb) / "media").rmdir()
        assert_succeeds(loadbalancer("scale", *shop, "1"))
        assert list_uploads(lb) == [7]

        (find_folder(lb) / "media").unlink()
        assert "has deleted the link `media`" in loadbalancer("status", *shop).stderr

        assert_succeeds(loadbalancer("run", *shop, "--", "sh", "-c", "cp db.sqlite3 new; mv new db.sqlite3"))
        assert "the stop may be enough" in loadbalancer("status", *shop).stderr
        assert_succeeds(loadbalancer("scale", *shop, "0"))
        advice = loadbalancer("status", *shop).stderr
        assert "together with its -wal" in advice
        assert "either may have writes that the other lacks" in advice


def test_repair_of_a_link_begins_with_the_end_of_autoscaling(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, f"{PERSIST}\ntarget-concurrency = 5\nmin-replicas = 0"))
        shop = ("--url", url_of(lb), "--service", "shop")

        assert_succeeds(loadbalancer("run", *shop, "--", "sh", "-c", "rm media; mkdir media"))
        assert "remove target-concurrency" in loadbalancer("status", *shop).stderr

        # A request could wake the service in the middle of the repair.
        assert_succeeds(loadbalancer("scale", *shop, "0"))
        assert "remove target-concurrency" in loadbalancer("status", *shop).stderr


def test_renamed_project_takes_its_data_along(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, PERSIST))
        get(lb, "/7")
        assert_succeeds(run_in(tmp_path, lb, "down"))

        renamed = f'[project]\nname = "store"\n{TABLE.replace("service.shop", "service.web")}{PERSIST}\n'
        refused = run_in(write_files(tmp_path, {"lb.toml": renamed}), lb, "up")
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        (advice,) = re.findall(r'renamed-from = ".*"', refused.stderr)
        assert_succeeds(run_in(write_files(tmp_path, {"lb.toml": renamed + advice}), lb, "up"))

        forgotten = lb.call("DELETE", "/lb/retired/shop")
        (archive,) = re.findall(r"/\S*kept-[^;]*", forgotten.json["message"])
        assert Path(archive, "persistent").is_dir()

        assert (get(lb, "/8").json, list_uploads(lb, "web")) == ([7, 8], [7, 8])
        assert "warning" not in run_in(tmp_path, lb, "up").stderr


def test_up_after_down_asks_before_it_leaves_data_behind(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, ""))
        get(lb, "/7")
        assert_succeeds(run_in(tmp_path, lb, "down"))

        assert "db.sqlite3" not in up(lb, tmp_path, 0, "", "--dry-run").stderr
        assert up(lb, tmp_path, 1, "").error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert_succeeds(up(lb, tmp_path, 1, PERSIST))
        assert (get(lb, "/").json, list_uploads(lb)) == ([7], [7])


@pytest.mark.parametrize("has_data", [True, False])
def test_process_with_undeclared_data_gets_no_second_one_in_its_folder(tmp_path, has_data):
    overlaps = tmp_path / "overlaps"
    program = f"""
import fcntl
lock = open({str(tmp_path / "lock")!r}, "w")
try:
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
except OSError:
    open({str(overlaps)!r}, "w").close()
{RENAMING_APP}"""
    shop = write_files(tmp_path / "shop", {"app.py": program, "lb.toml": TABLE.replace("build-command", "#")})

    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(shop, lb, "up"))
        if has_data:
            (find_folder(lb) / "orders.json").write_text("[1]")

        for command in (["deploy", "--env", "A=1", "--bake", "0"], ["rollback"], ["restart"]):
            assert_succeeds(loadbalancer(*command, "--service", "shop", "--url", url_of(lb)))
        assert overlaps.exists() != has_data

        text = (shop / "lb.toml").read_text()
        write_files(shop, {"lb.toml": text + 'env = { B = "1" }\nrequest-header = ["A: 1"]'})
        plan = run_in(shop, lb, "up", "--dry-run")
        assert ("twice as many" in plan.stdout + plan.stderr) != has_data

        code = ErrorCode.CONFIRMATION_REQUIRED if has_data else None
        table = text.replace("replicas = 1", "")
        for keys in ("target-concurrency = 5", "replicas = 2", 'replicas = 2\nenv = { B = "1" }'):
            write_files(shop, {"lb.toml": table + keys})
            assert run_in(shop, lb, "up").error_code is code
        assert loadbalancer("scale", "shop=3", "--url", url_of(lb)).error_code is code


def test_worker_starts_after_the_web_process_that_it_replaces(tmp_path):
    locking = "import fcntl; lock = open('media/lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    web = f"{TABLE}{PERSIST}\n"
    worker = re.sub(r"(?m)^host = .*\n", "", web).replace("\ncommand", "\nprocess.server.command")
    write_files(tmp_path, {"media/.keep": ""})

    with LoadBalancer(replicas=1) as lb:
        write_files(tmp_path, {"app.py": f"{locking}\n{APP.replace('MODE', 'wal')}", "lb.toml": web})
        assert_succeeds(run_in(tmp_path, lb, "up"))

        write_files(tmp_path, {"app.py": f"{locking}\nimport time; time.sleep(600)", "lb.toml": worker})
        assert_succeeds(run_in(tmp_path, lb, "up", "--yes"))


def test_every_command_names_the_files_that_it_leaves_behind(tmp_path: Path) -> None:
    options = 'persist = ["media"]'
    with LoadBalancer(replicas=1) as lb:
        write_files(tmp_path, {"media/logo": "first"})
        assert "`media` becomes the persistent data" in up(lb, tmp_path, 0, options).stderr
        assert "`media`" not in up(lb, tmp_path, 1, options, "--yes").stderr
        write_files(tmp_path, {"media/logo": "second"})
        warnings = up(lb, tmp_path, 2, options, "--yes").stderr
        assert f"{find_folder(lb)}/.replaced-by-persist" in warnings
        target = ("--service", "shop", "--url", url_of(lb))
        deploy = ("deploy", "--folder", str(tmp_path), "--bake", "0", *target)
        assert loadbalancer(*deploy).error_code is ErrorCode.CONFIRMATION_REQUIRED
        deployed = loadbalancer(*deploy, "--yes")
        assert loadbalancer("rollback", *target).error_code is ErrorCode.CONFIRMATION_REQUIRED
        for result in (deployed, loadbalancer("rollback", "--yes", *target), run_in(tmp_path, lb, "down")):
            assert_succeeds(result)
            assert "db.sqlite3" in result.stderr


def test_up_replaces_a_lost_folder(tmp_path: Path) -> None:
    options = f'{PERSIST}\nrelease-command = "mktemp -p media"'
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, options))
        get(lb, "/7")
        shutil.rmtree(find_folder(lb))
        os.kill(int(describe(lb, "replicas")["replicas"][0]["id"]), signal.SIGKILL)
        assert_succeeds(up(lb, tmp_path, 0, options))
        assert (find_folder(lb) / "bundle.js").exists()
        assert len([*find_folder(lb).glob("media/tmp.*")]) == 2
        assert get(lb, "/").json == [7]


def test_failed_up_removes_no_path(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(up(lb, tmp_path, 0, ""))
        assert_succeeds(up(lb, tmp_path, 1, "", "--yes"))
        assert_succeeds(up(lb, tmp_path, 1, PERSIST))
        get(lb, "/7")
        assert (
            up(lb, tmp_path, 2, "", "--yes", mode="invalid syntax").error_code is ErrorCode.DEPLOYMENT_FAILED
        )
        assert get(lb, "/").json == [7]
        assert_succeeds(loadbalancer("rollback", "1", "--service", "shop", "--url", url_of(lb)))
        assert get(lb, "/").json == [7]

        write_files(tmp_path, {"app.py": APP.replace("MODE", "wal")})
        target = ("--service", "shop", "--url", url_of(lb))
        result = loadbalancer("deploy", "--folder", str(tmp_path), "--bake", "0", *target)
        assert_succeeds(result)
        assert "db.sqlite3" not in result.stderr
        assert get(lb, "/").json == [7]

        assert_succeeds(up(lb, tmp_path, 3, "", "--yes"))
        assert get(lb, "/").json == []


def test_first_data_during_a_build_stays_on_the_site(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        write_files(tmp_path, {"app.py": RENAMING_APP.replace("FILE", "orders"), "lb.toml": TABLE})
        assert_succeeds(run_in(tmp_path, lb, "up"))

        write = f"printf 1 > {quote_path(find_folder(lb))}/orders"
        write_files(
            tmp_path, {"new.py": "", "lb.toml": TABLE.replace('"touch bundle.js"', json.dumps(write))}
        )
        failed = run_in(tmp_path, lb, "up")
        assert failed.error_code is ErrorCode.DEPLOYMENT_FAILED
        assert "lacks: file:orders" in failed.stderr
        assert get(lb, "/").body == b"1"

        assert_succeeds(run_in(tmp_path, lb, "up", "--yes"))


def test_file_that_the_program_saves_by_renaming_outlasts_deployments_and_a_rollback(tmp_path: Path) -> None:
    with LoadBalancer(replicas=1) as lb:
        write_files(tmp_path, {"db.json": "", "lb.toml": TABLE + 'persist = "db.json"'})
        for version in "123":
            write_files(tmp_path, {"app.py": RENAMING_APP.replace("FILE", "db.json") + f"# {version}"})
            assert_succeeds(run_in(tmp_path, lb, "up"))
            get(lb, f"/{version}")

        assert_succeeds(loadbalancer("rollback", "--service", "shop", "--url", url_of(lb)))
        assert get(lb, "/4").body == b"1234"


def asks_about_rename(result):
    return "saves db.json by a rename" in result.stdout + result.stderr


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("replicas = 2", "replicas = 1"),
        ("", "replicas = 2"),
        ("", 'update-order = "start-first"'),
        ("", 'release-command = "true"'),
        ("", 'process.worker.command = "sleep 600"'),
        ('cron.nightly = { schedule = "0 3 * * *", command = "true" }', ""),
    ],
)
def test_up_asks_before_two_versions_save_one_file_by_a_rename(tmp_path, before, after):
    table = TABLE.replace("replicas = 1", 'persist = "db.json"')
    program = RENAMING_APP.replace("FILE", "db.json")

    with LoadBalancer(replicas=1) as lb:
        write_files(tmp_path, {"app.py": program, "lb.toml": table + before})
        assert_succeeds(run_in(tmp_path, lb, "up"))

        write_files(tmp_path, {"new.py": "", "lb.toml": table + after})
        assert not asks_about_rename(run_in(tmp_path, lb, "up", "--dry-run"))

        get(lb, "/1")
        refused = run_in(tmp_path, lb, "up")
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert asks_about_rename(refused)

        # With the same code, both versions share a folder.
        (tmp_path / "new.py").unlink()
        write_files(tmp_path, {"lb.toml": table.replace("-S app.py", "app.py") + after})
        assert not asks_about_rename(run_in(tmp_path, lb, "up", "--dry-run"))


@pytest.mark.parametrize("cause", ["job", 'update-order = "start-first"', 'release-command = "true"'])
def test_deploy_and_rollback_ask_before_two_versions_save_one_file_by_a_rename(tmp_path, cause):
    table = f'{TABLE}persist = "db.json"\n{cause.removeprefix("job")}'
    shop = write_files(tmp_path, {"app.py": RENAMING_APP.replace("FILE", "db.json"), "lb.toml": table})

    with LoadBalancer(replicas=1) as lb:
        service = ("--service", "shop", "--url", url_of(lb))
        assert_succeeds(run_in(shop, lb, "up"))
        write_files(shop, {"new.py": ""})
        assert_succeeds(run_in(shop, lb, "up"))
        if cause == "job":
            assert_succeeds(loadbalancer("run", "--detach", *service, "--", "sleep", "600"))
        get(lb, "/1")

        # A rollback runs no release command.
        assert asks_about_rename(loadbalancer("rollback", *service)) != cause.startswith("release")

        get(lb, "/2")
        refused = loadbalancer("deploy", "--folder", str(shop), *service)
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert asks_about_rename(refused)

        # Other variables need another build, and so another folder.
        assert asks_about_rename(loadbalancer("deploy", "--env", "A=1", *service))
        assert_succeeds(loadbalancer("deploy", "--command", f"{PYTHON} app.py", "--bake", "0", *service))


def test_question_about_a_rename_follows_what_would_run(tmp_path):
    table = f'{TABLE}persist = "db.json"\n'
    worker = 'process.worker.command = "sleep 600"'
    program = RENAMING_APP.replace("FILE", "db.json")
    shop = write_files(tmp_path, {"app.py": program, "lb.toml": table + worker})

    with LoadBalancer(replicas=1) as lb:
        service = ("--service", "shop", "--url", url_of(lb))
        deploy = ("deploy", "--folder", str(shop), *service)
        assert_succeeds(run_in(shop, lb, "up"))
        write_files(shop, {"new.py": "", "lb.toml": table})
        assert_succeeds(run_in(shop, lb, "up"))

        get(lb, "/1")
        assert asks_about_rename(loadbalancer("rollback", *service))
        assert asks_about_rename(loadbalancer(*deploy, "--before", "true"))

        write_files(shop, {"Procfile": "release: true", "lb.toml": table + 'procfile = "Procfile"'})
        assert_succeeds(run_in(shop, lb, "up"))
        get(lb, "/2")
        assert asks_about_rename(loadbalancer(*deploy))


def test_up_asks_once_about_a_file_that_joins_persist(tmp_path):
    table = TABLE.replace("replicas = 1", "replicas = 2")
    persist = 'persist = ["orders.db", "db.sqlite3", "media/", "unused.json"]'
    write_files(tmp_path, {"app.py": APP.replace("MODE", "delete"), "unused.json": "", "lb.toml": table})

    with LoadBalancer(replicas=1) as lb:
        assert_succeeds(run_in(tmp_path, lb, "up"))
        get(lb, "/1")
        (find_folder(lb) / "orders.db").write_text("1")

        write_files(tmp_path, {"new.py": "", "lb.toml": table + persist})
        refused = run_in(tmp_path, lb, "up")
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert "if the program saves orders.db by a rename" in refused.stdout + refused.stderr
        assert_succeeds(run_in(tmp_path, lb, "up", "--yes"))

        (find_folder(lb) / "orders.db").write_text("2")
        write_files(tmp_path, {"newer.py": ""})
        assert_succeeds(run_in(tmp_path, lb, "up"))
