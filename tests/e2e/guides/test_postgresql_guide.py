"""PostgreSQL as a process."""

import os
from pathlib import Path

import pytest

from tests.support.deployments import assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, free_port
from tests.support.postgres_scenario import (
    PASSWORD,
    Inserter,
    check_database,
    read_guide_config,
    read_guide_script,
)
from tests.support.shop_project import run_in

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)

# PostgreSQL refuses to run as root. In a user namespace, it can still enter root's private directories.
AS_USER = "unshare --map-user=nobody --map-group=nogroup " if os.geteuid() == 0 else ""


@pytest.mark.skipif(PROGRAMS is None, reason="PostgreSQL is not installed")
@pytest.mark.timeout(300)
def test_no_row_is_lost(tmp_path: Path) -> None:
    port = free_port()
    files = {
        "lb.toml": read_guide_config("without Docker").replace("sh start.sh", f"{AS_USER}sh start.sh"),
        "db/start.sh": read_guide_script().replace("initdb", "initdb --no-sync"),
        ".env.db": f"PGPASSWORD={PASSWORD}\nPGPORT={port}\n",
    }
    project = write_files(tmp_path / "shop", files)

    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}
    with LoadBalancer("--backend", "process", "--empty", replicas=None, env=env) as lb:
        assert_succeeds(run_in(project, lb, "up"))
        check_database(lb, "db", Inserter(lambda: ("127.0.0.1", port)), "127.0.0.1", tmp_path)
