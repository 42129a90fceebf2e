"""`backup` of a PostgreSQL that runs as a process."""

import os
import signal
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.process.freeze_guard import list_trees
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import PYTHON, LoadBalancer, eventually, free_port, loadbalancer
from tests.support.live_database import (
    APP,
    back_up_under_writes,
    check_contents,
    check_restores,
    force_freezes,
    start_backup,
    write_steadily,
)
from tests.support.shop_project import run_in

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)

pytestmark = pytest.mark.skipif(PROGRAMS is None, reason="PostgreSQL is not installed")

# PostgreSQL refuses to run as root.
AS_USER = "unshare --map-user=1000 --map-group=1000" if os.geteuid() == 0 else ""

START_DATABASE = """
test -e data/PG_VERSION || initdb --pgdata data/ --username postgres --data-checksums --no-sync
exec postgres -D data/ -c unix_socket_directories=
"""

PROJECT = f"""
[service.db]
folder = "db"
persist = ["data/"]
env = {{ PGHOST = "127.0.0.1", PGPORT = "NUMBER", PGUSER = "postgres" }}

[service.db.process.server]
command = "{AS_USER} sh start.sh"
health-command = "pg_isready"
health-interval = 1
stop-signal = "SIGINT"
start-timeout = 300

[service.shop]
host = "shop.test"
folder = "shop"
command = '{PYTHON} -S app.py postgresql 127.0.0.1 NUMBER 127.0.0.1'
persist = ["uploads/"]
replicas = 1
heartbeat-timeout = 8
depends-on = ["db"]
"""


def create_server(*options: str) -> LoadBalancer:
    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}
    return LoadBalancer("--backend", "process", "--empty", *options, replicas=None, env=env)


def deploy(lb: LoadBalancer, tmp_path: Path) -> None:
    table = PROJECT.replace("NUMBER", str(free_port()))
    files = {"lb.toml": table, "db/start.sh": START_DATABASE, "shop/app.py": APP}
    assert_succeeds(run_in(write_files(tmp_path / "shop", files), lb, "up"))


def find_database(lb: LoadBalancer) -> int:
    return int(lb.logged(LogCode.REPLICA_UP, service="db")[-1]["id"])


def list_states(leader: int) -> set[str]:
    return {process.state for process in list_trees([leader])} - {"Z"}


def find_child(lb: LoadBalancer, word: bytes) -> int:
    pid = lb.process.pid
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    (child,) = (child for child in children if word in Path(f"/proc/{child}/cmdline").read_bytes())
    return int(child)


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("times", [1, pytest.param(10, marks=pytest.mark.long)])
def test_restores_postgresql_under_writes(tmp_path: Path, times: int) -> None:
    old = create_server()
    if times == 1:  # Of many backups, some need a freeze by themselves.
        force_freezes(old, tmp_path / "stay frozen")

    with old:
        deploy(old, tmp_path)
        backups = back_up_under_writes(old, tmp_path, times)

    with create_server() as new:
        check_restores(new, backups, "db", "pg_amcheck --install-missing --heapallindexed postgres")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_database_runs_again_after_any_failure(tmp_path: Path) -> None:
    file = tmp_path / "backup.tar"
    marker = tmp_path / "stay frozen"
    lb = create_server("--on-exit", "keep")
    force_freezes(lb, marker)

    with lb:
        deploy(lb, tmp_path)
        database = find_database(lb)
        with write_steadily(lb) as writes:
            for victim in ("client", "tool", "server"):
                writes.wait_for_more()
                marker.touch()
                with start_backup(lb, file) as client:
                    eventually(lambda: list_states(database) == {"T"}, "the database is frozen")
                    if victim == "client":
                        assert lb.call("POST", "/lb/services/shop/resume").error_code is ErrorCode.CONFLICT
                        client.kill()
                    elif victim == "tool":
                        os.kill(find_child(lb, b"data_tool"), signal.SIGKILL)
                        marker.unlink()
                    else:
                        assert writes.statuses == {200}
                        lb.process.kill()

                    eventually(lambda: "T" not in list_states(database), "the database runs")
                    assert client.wait() != 0
                assert not file.exists()

            lb.kill()
            lb.start()
            writes.wait_for_more()

            # This freeze runs out of time. It outlasts three heartbeats of the site.
            mark = lb.mark()
            writes.statuses.clear()
            assert (
                loadbalancer("backup", str(file), "--url", url_of(lb)).error_code is ErrorCode.FREEZE_FAILED
            )
            writes.wait_for_more()

        assert not file.exists()
        assert writes.statuses == {200}
        lb.assert_not_logged(LogCode.REPLICA_DOWN, after=mark)
        assert find_database(lb) == database
        check_contents(lb, set(writes.acknowledged))
        assert_succeeds(run_in(tmp_path / "shop", lb, "down"))
