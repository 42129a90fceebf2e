"""Servers that differ from the usual one: a small one, and one whose system is upgraded."""

import subprocess
from pathlib import Path

import pytest

from tests.support.docker.systemd_server import ACME_OPTIONS, LOGIN, SystemdServer, make_release, run_server
from tests.support.harness import eventually
from tests.support.load import background_load

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

DEBIAN_12 = "debian:bookworm-slim"
POSTGRES = "/usr/lib/postgresql/15/bin"
DATA = "/var/lib/loadbalancer/db"

DATABASE = f"""
[service.db.process.server]
command = "{POSTGRES}/postgres -D {DATA} -c unix_socket_directories="
health-command = "{POSTGRES}/pg_isready -h 127.0.0.1"
"""

BLOG = f"""
[project]
server = "ssh://{LOGIN}"

[service.blog]
host = "blog.example.com"
folder = "."
build-command = "uv sync"
command = "gunicorn --bind 127.0.0.1:$PORT app:app"
env = ["UV_SYSTEM_CERTS=true"]
"""

BLOG_APP = """
def app(environ, start_response):
    start_response("200 OK", [])
    return [b"blog"]
"""


def deploy_shop(server: SystemdServer) -> None:
    (server.project / "index.html").write_text("shop")
    (server.project / "Procfile").write_text("web: python3 -m http.server --bind 127.0.0.1 $PORT\n")
    server.client("init", "--server", LOGIN, "--host", "shop.example.com")
    server.client("up")


def deploy_blog(server: SystemdServer) -> None:
    """Deploy a site with a virtual environment of its own."""
    folder = server.folder / "blog"
    folder.mkdir()
    (folder / "lb.toml").write_text(BLOG)
    (folder / "app.py").write_text(BLOG_APP)
    (folder / "pyproject.toml").write_text(
        '[project]\nname = "blog"\nversion = "1"\ndependencies = ["gunicorn"]'
    )
    server.client("up", project="blog")


def deploy_database(server: SystemdServer) -> None:
    server.client("run", "--", f"{POSTGRES}/initdb", "--no-sync", DATA)
    with (server.project / "lb.toml").open("a") as file:
        file.write(DATABASE)
    server.client("up")


def wait_for_site(server: SystemdServer, name: str) -> None:
    eventually(lambda: server.get(site=f"{name}.example.com") == (200, name), f"{name} serves", 300)


def wait_for_database(server: SystemdServer) -> None:
    check = f"{POSTGRES}/pg_isready --quiet -h 127.0.0.1 && echo ready || true"
    eventually(lambda: server.shell(check) == "ready", "the database accepts connections")


def test_sites_return_after_an_upgrade_of_the_system(tmp_path: Path) -> None:
    subprocess.run([Path(__file__).parents[2] / "tools/ci/images", DEBIAN_12], check=True)

    with run_server(tmp_path, base_image=DEBIAN_12) as server:
        server.shell("mkdir -p /etc/postgresql-common /usr/share/man/man1")
        server.shell("echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf")
        server.apt("-o Dpkg::Options::=--force-confold install postgresql-15")
        server.client("setup", LOGIN, "--backend", "process", *ACME_OPTIONS, "--yes")
        deploy_shop(server)
        deploy_database(server)
        deploy_blog(server)

        server.shell("find /etc/apt/sources.list* -type f -exec sed -i s/bookworm/trixie/g {} +")
        server.apt("update")

        # A full upgrade would also replace pip's wheel. That of Debian 12 does not run on Python 3.13.
        server.apt("-o Dpkg::Options::=--force-confold install python3 python3-venv python3-pip-whl")
        server.apt("autoremove")
        assert server.shell("python3 --version").startswith("Python 3.13")
        server.reboot()

        wait_for_site(server, "shop")
        wait_for_site(server, "blog")
        wait_for_database(server)

        # Ubuntu's release upgrade also removes the packages that the new release no longer has.
        server.apt("purge python3.11-minimal")
        server.reboot()

        wait_for_site(server, "shop")
        wait_for_database(server)

        # Nothing is left to repair, so `setup` asks nothing. It names the site whose Python is gone.
        output = server.client("setup", LOGIN, status=1)
        assert "blog" in output
        assert "--yes" not in output


def test_half_a_gigabyte_is_enough(tmp_path: Path) -> None:
    newer = make_release(tmp_path / "newer", "log.warning('running the newer release')")

    with run_server(tmp_path, memory="512m") as server:
        # On a host with cgroup v1, the container cannot see its limit. A real server knows its memory.
        server.shell(
            "sed -E 's/^(Mem(Total|Free|Available):).*/\\1 524288 kB/' /proc/meminfo > /run/meminfo"
            " && mount --bind /run/meminfo /proc/meminfo"
        )
        server.client("setup", LOGIN, "--backend", "process", *ACME_OPTIONS, "--yes")
        deploy_shop(server)

        server.compiles = True
        with background_load(lambda: server.get()[0], clients=1) as statuses:
            output = server.client("setup", LOGIN, "--yes", sources=newer)

        print(output, f"{len(statuses)} requests")
        assert set(statuses) == {200}
        assert "running the newer release" in server.shell("journalctl -u loadbalancer -ocat")
        is_compiled = "compiled to machine code" in server.shell("loadbalancer --version")
        assert is_compiled != ("pure Python" in output)
