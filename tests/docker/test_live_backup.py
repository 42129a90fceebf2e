"""`backup` of database servers in containers, while a site writes to them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from analysis.harness.docker_cli import docker
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, loadbalancer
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

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]


class Database(NamedTuple):
    """How to run a database, and how to check its files. `NAME` stands for that of its service."""

    dockerfile: str
    port: int
    directory: str
    command: str
    health_command: str
    check: str


MARIADB_DOCKERFILE = """
FROM debian:trixie-slim
RUN apt-get update && apt-get install --yes --no-install-recommends mariadb-server
RUN echo 'CREATE DATABASE IF NOT EXISTS shop;' > /init.sql
"""

DATABASES = {
    "postgresql": Database(
        "FROM postgres:17\nENV POSTGRES_HOST_AUTH_METHOD=trust PGUSER=postgres",
        5432,
        "/var/lib/postgresql/data",
        "postgres",
        "pg_isready --host 127.0.0.1",
        "pg_amcheck --host NAME --install-missing --heapallindexed postgres",
    ),
    "mariadb": Database(
        MARIADB_DOCKERFILE,
        3306,
        "/var/lib/mysql",
        "mariadbd --user=mysql --bind-address=0.0.0.0 --socket=/tmp/socket --pid-file=/var/lib/mysql/pid "
        "--skip-grant-tables --skip-name-resolve --init-file=/init.sql",
        "mariadb-admin --host 127.0.0.1 ping",
        "mariadb-check --host NAME --skip-ssl --extended --all-databases",
    ),
    "redis": Database(
        "FROM redis:8\nENTRYPOINT []",
        6379,
        "/data",
        "redis-server --appendonly yes --protected-mode no --auto-aof-rewrite-min-size 4kb",
        "redis-cli ping",
        "redis-check-aof /data/appendonlydir/appendonly.aof.manifest",
    ),
}

SITE_DOCKERFILE = """
FROM python:3.15-slim
COPY app.py /
HEALTHCHECK --interval=2s --timeout=8s CMD ["bash", "-c", "exec 3<>/dev/tcp/127.0.0.1/5000"]
"""

PROJECT = """
[service.NAME]
build = "db"
volume = "NAME-data:{database.directory}"

[service.NAME.process.server]
command = "{database.command}"
health-command = "{database.health_command}"
start-timeout = 300

[service.NAME-site]
host = "shop.test"
build = "site"
command = "python /app.py {kind} NAME {database.port} 0.0.0.0"
volume = "NAME-uploads:/uploads"
replicas = 1
heartbeat-timeout = 8
depends-on = ["NAME"]
"""


def create_server(fleet: str) -> LoadBalancer:
    return LoadBalancer("--backend", "docker", "--empty", "--fleet", fleet, replicas=None)


@contextmanager
def run_server(lb: LoadBalancer, fleet: str) -> Iterator[LoadBalancer]:
    """Afterwards, remove the server's state, images and volumes."""
    try:
        with lb:
            yield lb
    finally:
        assert_succeeds(loadbalancer("destroy", fleet, "--backend", "docker", "--yes"))
        docker("volume", "rm", "--force", f"{fleet}-data", f"{fleet}-uploads")


def deploy(lb: LoadBalancer, tmp_path: Path, fleet: str, kind: str) -> None:
    files = {
        "lb.toml": PROJECT.format(kind=kind, database=DATABASES[kind]).replace("NAME", fleet),
        "db/Dockerfile": DATABASES[kind].dockerfile,
        "site/Dockerfile": SITE_DOCKERFILE,
        "site/app.py": APP,
    }
    assert_succeeds(run_in(write_files(tmp_path / "shop", files), lb, "up"))


def list_containers(fleet: str, status: str) -> list[str]:
    return docker("ps", "--quiet", f"--filter=name={fleet}", f"--filter=status={status}").split()


@pytest.mark.parametrize("kind", DATABASES)
def test_restores_a_database_under_writes(fleet: str, tmp_path: Path, kind: str) -> None:
    with run_server(create_server(fleet), fleet) as old:
        deploy(old, tmp_path, fleet, kind)
        backups = back_up_under_writes(old, tmp_path, times=10)

    with run_server(create_server(fleet), fleet) as new:
        check_restores(new, backups, fleet, DATABASES[kind].check.replace("NAME", fleet))


def test_the_database_runs_again_after_any_failure(fleet: str, tmp_path: Path) -> None:
    file = tmp_path / "backup.tar"
    marker = tmp_path / "stay frozen"
    lb = create_server(fleet)
    force_freezes(lb, marker)

    with run_server(lb, fleet):
        deploy(lb, tmp_path, fleet, "postgresql")
        containers = list_containers(fleet, "running")
        with write_steadily(lb) as writes:
            for victim in ("client", "tool", "server"):
                writes.wait_for_more()
                marker.touch()
                with start_backup(lb, file) as client:
                    eventually(lambda: len(list_containers(fleet, "paused")) == 2, "both are frozen")
                    if victim == "client":
                        client.kill()
                    elif victim == "tool":
                        filters = ("--filter=label=loadbalancer.data-tool", f"--filter=volume={fleet}-data")
                        docker("kill", docker("ps", "--quiet", *filters).strip())
                        marker.unlink()
                    else:
                        assert writes.statuses == {200}
                        lb.kill()
                        lb.start()

                    eventually(lambda: not list_containers(fleet, "paused"), "both run")
                    assert client.wait() != 0
                assert not file.exists()
            writes.wait_for_more()

        lb.assert_not_logged(LogCode.REPLICA_DOWN)
        assert list_containers(fleet, "running") == containers
        check_contents(lb, set(writes.acknowledged))
