"""The guide to backups, on two servers with systemd, over SSH. `-s` shows the figures of the benchmark."""

import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.docker.systemd_server import ACME_OPTIONS, LOGIN, SITE, SystemdServer, run_server
from tests.support.folders import write_files
from tests.support.harness import eventually
from tests.support.notes_project import APP
from tests.support.postgres_scenario import PASSWORD, read_guide_config, read_guide_script

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

GUIDE = Path(__file__).parents[2] / "docs" / "guides" / "backups.md"

URL = f"ssh://{LOGIN}"

TABLE = f"""
[project]
server = "{URL}"
[service.shop]
host = "{SITE}"
folder = "."
command = "python3 app.py . 127.0.0.1"
persist = ["db.sqlite3", "media/"]
replicas = 1
"""

MEDIA = "/var/lib/loadbalancer -type d -path '*/persistent/media'"

FILL = """
import os, sys
for number in range(int(sys.argv[1])):
    os.makedirs(f"files/{number // 1000}", exist_ok=True)
    with open(f"files/{number // 1000}/{number}", "wb") as file:
        file.write(os.urandom(50_000))
"""

# The peak in `getrusage` would include the memory of pytest, from before the `exec`.
REPORT_MEMORY = "import atexit; atexit.register(lambda: print(open('/proc/self/status').read()))"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[SystemdServer, SystemdServer]]:
    with run_server(tmp_path_factory.mktemp("old")) as old, run_server(tmp_path_factory.mktemp("new")) as new:
        arguments = ("setup", LOGIN, "--backend", "process", *ACME_OPTIONS, "--yes")
        with old.start_client(*arguments) as first, new.start_client(*arguments) as second:
            outputs = [client.communicate()[0] for client in (first, second)]
        assert (first.returncode, second.returncode) == (0, 0), outputs
        yield old, new


@pytest.fixture
def servers(installed: tuple[SystemdServer, SystemdServer]) -> tuple[SystemdServer, SystemdServer]:
    """A server with a project, and an empty one."""
    old, new = installed
    for server in installed:
        server.erase()
    write_files(old.project, {"app.py": APP, "lb.toml": TABLE})
    old.client("up")
    return old, new


def request(server: SystemdServer, method: str, path: str) -> str:
    """Send a request from the server itself, which need not trust the CA of the certificate."""
    program = (
        "import ssl, urllib.request as web; "
        f"request = web.Request('https://{SITE}{path}', method='{method}'); "
        "print(web.urlopen(request, context=ssl._create_unverified_context()).read().decode())"
    )
    return server.shell("python3 -", program)


def add_database(old: SystemdServer, new: SystemdServer) -> None:
    """Put PostgreSQL on the `PATH` of both servers, and add the guide's database to the project."""
    for server in (old, new):
        server.shell("ln -s /usr/lib/postgresql/*/bin/* /usr/local/bin")

    files = {
        "lb.toml": TABLE + read_guide_config("without Docker"),
        "db/start.sh": read_guide_script(),
        ".env.db": f"PGPASSWORD={PASSWORD}\n",
    }
    write_files(old.project, files)
    old.client("up")


def query(server: SystemdServer, statement: str) -> str:
    return server.shell(f"PGPASSWORD={PASSWORD} psql -qAt -h 127.0.0.1 -U postgres shop", statement)


def test_moves_and_backs_up_every_night(servers: tuple[SystemdServer, SystemdServer], tmp_path: Path) -> None:
    old, new = servers
    file = str(tmp_path / "server.tar")
    add_database(old, new)
    query(old, "CREATE TABLE numbers AS SELECT generate_series(1, 1000)")
    eventually(lambda: old.get()[0] == 200, "the site has a certificate", 120)
    assert [request(old, "POST", "/") for _ in range(3)] == ["1", "2", "3"]

    print(old.client("backup", file, "--move", "--url", URL))
    assert old.get()[0] == 503
    print(new.client("restore", file, "--url", URL))
    assert request(new, "GET", "/check") == '[[1, 2, 3], true, "ok"]'
    query(new, "INSERT INTO numbers VALUES (1001)")

    recipe, restore = re.findall(r"```sh\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    new.shell("cat > /tmp/recipe; bash -e /tmp/recipe", re.sub(r"sftp:\S+", "/srv/restic", recipe))
    assert "backup.service" in new.shell("systemctl list-timers backup.timer")

    # The server now has no services, so the next backup fails. Its snapshot must not be the one to restore.
    new.erase()
    assert new.shell("systemctl start backup || echo failed") == "failed"
    new.shell("bash -e -o pipefail", restore)
    assert query(new, "SELECT count(*) FROM numbers") == "1001"
    assert request(new, "GET", "/check") == '[[1, 2, 3], true, "ok"]'


def read_peak_memory(status: str) -> int:
    """Return the largest peak in some copies of `/proc/PID/status`, in MB."""
    return max(map(int, re.findall(r"VmHWM:\s*(\d+)", status))) * 1024 // 10**6


def measure_client(server: SystemdServer, hooks: Path, *arguments: str) -> tuple[float, int, int]:
    """Run a command. Return its seconds, its peak memory, and that of the server's largest process."""
    statuses = "for pid in $(pgrep -u loadbalancer); do cat /proc/$pid/status 2>&1 || true; done"
    sources = Path(f"{hooks}:{Path(__file__).parents[2]}")
    server_memory = 0

    started_at = time.monotonic()
    with server.start_client(*arguments, "--url", URL, sources=sources) as client:
        while client.returncode is None:
            try:
                output, _ = client.communicate(timeout=3)
            except subprocess.TimeoutExpired:  # The data tool ends with the command, so it is sampled.
                server_memory = max(server_memory, read_peak_memory(server.shell(statuses)))
    seconds = time.monotonic() - started_at

    assert client.returncode == 0, output
    return seconds, read_peak_memory(output), max(server_memory, read_peak_memory(server.shell(statuses)))


def measure_shell(command: str) -> float:
    started_at = time.monotonic()
    subprocess.run(["sh", "-ec", command], check=True)
    return time.monotonic() - started_at


@pytest.mark.parametrize("count", [10_000, 100_000])
def test_benchmark(servers: tuple[SystemdServer, SystemdServer], tmp_path: Path, count: int) -> None:
    old, new = servers
    hooks = write_files(tmp_path / "hooks", {"sitecustomize.py": REPORT_MEMORY})
    file = tmp_path / "server.tar"
    old.shell(f"cd $(find {MEDIA}); runuser -u loadbalancer -- python3 - {count}; sync", FILL)
    media = old.shell(f"find {MEDIA}")

    # Both commands flush what they write, so `tar` has to do that too.
    pack = measure_shell(f"'{old.folder}/ssh' {LOGIN} sudo tar -cC {media} . > '{file}'; sync '{file}'")
    new.shell("mkdir /srv/tar")
    unpack = measure_shell(f"'{new.folder}/ssh' {LOGIN} 'sudo tar -xC /srv/tar && sync' < '{file}'")
    new.shell("rm -r /srv/tar; sync")
    os.unlink(file)

    backup = measure_client(old, hooks, "backup", str(file))
    restore = measure_client(new, hooks, "restore", str(file))
    os.unlink(file)

    for name, tar_seconds, (seconds, client, server) in (
        ("backup", pack, backup),
        ("restore", unpack, restore),
    ):
        print(f"{count}, {name}: {seconds:.1f} s, tar {tar_seconds:.1f} s; {client} MB, server {server} MB")
        assert max(client, server) < 200
    assert new.shell(f"find $(find {MEDIA}) -type f -size 50000c | wc -l") == str(count)
