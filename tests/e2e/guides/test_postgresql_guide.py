"""PostgreSQL as a process."""

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.harness import LoadBalancer, free_port
from tests.support.postgres_scenario import PASSWORD, Inserter, check_database, read_guide_config

PROGRAMS = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)

# PostgreSQL refuses to run as root.
AS_USER = (
    ["setpriv", "--reuid", "nobody", "--regid", "nogroup", "--clear-groups"] if os.geteuid() == 0 else []
)


@pytest.fixture
def folder() -> Iterator[Path]:
    with TemporaryDirectory() as name:
        if AS_USER:
            shutil.chown(name, "nobody")
        yield Path(name)


@pytest.mark.skipif(PROGRAMS is None, reason="PostgreSQL is not installed")
@pytest.mark.timeout(300)
def test_no_row_is_lost(folder: Path) -> None:
    port = free_port()
    (folder / "dumps").mkdir()
    (folder / "password").write_text(PASSWORD)
    (folder / "db.env").write_text(f"PGPASSWORD={PASSWORD}\nPGPORT={port}\n")
    initdb = (
        f"--pgdata {folder}/db --auth scram-sha-256 --username postgres --pwfile {folder}/password --no-sync"
    )
    subprocess.run(
        [*AS_USER, f"{PROGRAMS}/initdb", *initdb.split()], check=True, capture_output=True, cwd="/"
    )
    single = [*AS_USER, f"{PROGRAMS}/postgres", "--single", "-D", f"{folder}/db", "postgres"]
    subprocess.run(single, input=b"CREATE DATABASE shop\n", check=True, capture_output=True, cwd="/")
    config = read_guide_config("without Docker").replace("/srv", str(folder))
    (folder / "lb.toml").write_text(config.replace(".env.db", f"{folder}/db.env"))
    (folder / "postgres").write_text(f'#!/bin/sh\nexec {shlex.join(AS_USER)} {PROGRAMS}/postgres "$@"\n')
    (folder / "postgres").chmod(0o755)
    env = {"PATH": f"{folder}:{PROGRAMS}:{os.environ['PATH']}"}
    with LoadBalancer("--config", f"{folder}/lb.toml", replicas=None, env=env) as lb:
        check_database(lb, "db", Inserter(lambda: ("127.0.0.1", port)), "127.0.0.1", f"{folder}/dumps")
