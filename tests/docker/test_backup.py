"""`backup`, `restore` and damaged state with containers. A second fleet stands for the second server."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker, list_state_volumes
from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.artifacts.backup.file import BackupReader
from loadbalancer.backends.docker.client import connect
from loadbalancer.backends.docker.state.store import VolumeStorage
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.state.service_list import DesiredServiceList
from tests.support.deployments import assert_succeeds, url_of
from tests.support.docker.engine import list_containers
from tests.support.docker.systemd_server import ACME_OPTIONS, LOGIN, SITE, run_server
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, loadbalancer
from tests.support.notes_project import APP, add_note, count_notes, write_steadily
from tests.support.shop_project import describe, get, run_in

DOCKERFILE = """
FROM python:3.15-slim
COPY public /site
VOLUME /site/anonymous
STOPSIGNAL SIGINT
CMD ["python", "-m", "http.server", "--directory", "/site", "5000"]
"""


@contextmanager
def run_fleet(name: str) -> Iterator[LoadBalancer]:
    """Run an empty server. Afterwards, remove its state and its images."""
    try:
        with LoadBalancer("--backend", "docker", "--empty", "--fleet", name, replicas=None) as lb:
            yield lb
    finally:
        assert_succeeds(loadbalancer("destroy", name, "--backend", "docker", "--yes"))


def deploy(lb: LoadBalancer, project: Path, service: str, number: int, options: str = "") -> None:
    table = f'[service.{service}]\nhost = "shop.test"\nbuild = "."\nreplicas = 1\nskew-window = 0\n{options}'
    files = {"public/index.html": f"{service} {number}", "Dockerfile": DOCKERFILE, "lb.toml": table}
    assert_succeeds(run_in(write_files(project, files), lb, "up"))


def remove_images(ids: set[str]) -> None:
    if present := ids & {*docker("images", "--all", "--quiet", "--no-trunc").split()}:
        docker("rmi", "--force", *present)


def list_images(lb: LoadBalancer, service: str) -> set[str]:
    return {version["image_id"] for version in describe(lb, "versions", service)["versions"]}


def test_restores_images_and_volumes(fleet: str, tmp_path: Path) -> None:
    file = str(tmp_path / "backup.tar")
    volume = f"{fleet}-data"
    with run_fleet(f"{fleet}-old") as old:
        for number in (1, 2):
            deploy(old, tmp_path / "shop", fleet, number, f'volume = "{volume}:/data"')
        (container,) = list_containers(f"{fleet}-old.{fleet}")
        docker("exec", container, "sh", "-c", "printf kept > /site/anonymous/file")
        images = list_images(old, fleet)
        assert_succeeds(loadbalancer("backup", file, "--url", url_of(old)))
        assert_succeeds(loadbalancer("backup", f"{file}.services", "--no-data", "--url", url_of(old)))
    remove_images(images)
    with open(file, "rb") as stream:
        manifest = BackupReader(stream).manifest
    docker("volume", "rm", *manifest.data)

    # The two images share all layers but one.
    assert len(manifest.blobs) == len(next(iter(manifest.images.values())).layers) + 3
    assert os.path.getsize(file) < sum(blob.size for blob in manifest.blobs) + 1_000_000

    with run_fleet(f"{fleet}-new") as new:
        refused = loadbalancer("restore", f"{file}.services", "--url", url_of(new))
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert volume in refused.stderr
        assert_succeeds(loadbalancer("restore", file, "--url", url_of(new)))
        assert get(new, "/").body.decode() == f"{fleet} 2"
        assert get(new, "/anonymous/file").body == b"kept"
        assert describe(new, "versions", fleet)["current"] == 2
        assert_succeeds(loadbalancer("rollback", "--service", fleet, "--url", url_of(new)))
        assert get(new, "/").body.decode() == f"{fleet} 1"
    docker("volume", "rm", *manifest.data)


def test_failed_change_does_not_run_on_the_restored_data(fleet, tmp_path):
    file, project = str(tmp_path / "backup.tar"), tmp_path / "shop"
    with run_fleet(f"{fleet}-old") as old:
        deploy(old, project, fleet, 1)
        write_files(project, {"Dockerfile": f'{DOCKERFILE}CMD ["false"]'})
        assert run_in(project, old, "up").returncode == 1
        assert_succeeds(loadbalancer("backup", file, "--no-data", "--url", url_of(old)))

    with run_fleet(f"{fleet}-new") as new:
        assert_succeeds(loadbalancer("restore", file, "--yes", "--url", url_of(new)))
        assert describe(new, "versions", fleet)["deployments"][0]["version"] == 2


NOTES_DOCKERFILE = """
FROM python:3.15-slim
RUN install -d -o 1234 -g 1235 -m 750 /data
COPY app.py /
USER 1234:1235
CMD ["python", "/app.py", "/data", "0.0.0.0"]
"""


def test_restores_sqlite_in_a_volume_under_writes(fleet: str, tmp_path: Path) -> None:
    file = str(tmp_path / "backup.tar")
    volume = f"{fleet}-data"
    table = f'[service.{fleet}]\nhost = "notes.test"\nbuild = "."\nreplicas = 1\nvolume = "{volume}:/data"'
    project = write_files(
        tmp_path / "notes", {"app.py": APP, "Dockerfile": NOTES_DOCKERFILE, "lb.toml": table}
    )
    with run_fleet(f"{fleet}-old") as old:
        assert_succeeds(run_in(project, old, "up"))
        with write_steadily(old) as writes:
            acknowledged = writes.acknowledged
            assert_succeeds(loadbalancer("backup", file, "--url", url_of(old)))
        assert writes.statuses == {200}

    # The volume is still there, as after a trial on the new server.
    with run_fleet(f"{fleet}-new") as new:
        refused = loadbalancer("restore", file, "--yes", "--url", url_of(new))
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        replaced = loadbalancer("restore", file, "--replace-data", "--url", url_of(new))
        assert_succeeds(replaced)
        docker("volume", "rm", *re.findall(r"replaced-data-[\w-]+", replaced.stderr))
        count = count_notes(new)
        assert count >= acknowledged
        assert add_note(new) == count + 1

        restored = loadbalancer("restore", file, "--project", "notes", "--yes", "--url", url_of(new))
        assert_succeeds(restored)
        assert count_notes(new) == count

    (aside,) = re.findall(r"replaced-data-[\w-]+", restored.stderr)
    paths = ("/data", "/data/db.sqlite3", f"/aside/{volume}/media/{count + 1}")
    mounts = (f"--volume={volume}:/data", f"--volume={aside}:/aside")
    owners = docker("run", "--rm", *mounts, "python:3.15-slim", "stat", "--format=%u:%g:%a", *paths)
    docker("volume", "rm", volume, aside)
    assert owners.split() == ["1234:1235:750", "1234:1235:644", "1234:1235:644"]


DATABASE = """
[service.NAME]
image = "postgres:17"
env = { POSTGRES_HOST_AUTH_METHOD = "trust", PGUSER = "postgres" }
volume = "NAME-data:/var/lib/postgresql/data"

[service.NAME.process.server]
command = "postgres"
health-command = "pg_isready --host 127.0.0.1"
start-timeout = 120
"""


@pytest.mark.long
def test_moves_postgresql_under_writes(fleet: str, tmp_path: Path) -> None:
    def build_psql(server: str) -> list[str]:
        (container,) = list_containers(f"{fleet}-{server}.{fleet}")
        return ["exec", "--interactive", container, "psql", "-qAt", "-v", "ON_ERROR_STOP=1"]

    file = str(tmp_path / "backup.tar")
    project = write_files(tmp_path / "shop", {"lb.toml": DATABASE.replace("NAME", fleet)})
    inserts = "INSERT INTO notes DEFAULT VALUES RETURNING number \\watch 0.01\n"
    with run_fleet(f"{fleet}-old") as old, (tmp_path / "numbers").open("w+") as numbers:
        assert_succeeds(run_in(project, old, "up"))
        docker(*build_psql("old"), "-c", "CREATE TABLE notes (number serial)")
        command = ["docker", *build_psql("old")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=numbers) as writer, ExitStack() as stack:
            stack.callback(writer.kill)
            assert writer.stdin is not None
            writer.stdin.write(inserts.encode())
            writer.stdin.close()
            eventually(lambda: os.path.getsize(numbers.name) > 100, "some rows are acknowledged")

            assert_succeeds(loadbalancer("backup", file, "--move", "--url", url_of(old)))
            writer.wait()
        assert not list_containers(f"{fleet}-old.{fleet}")
    docker("volume", "rm", f"{fleet}-data")

    with run_fleet(f"{fleet}-new") as new:
        assert_succeeds(loadbalancer("restore", file, "--url", url_of(new)))
        rows = docker(*build_psql("new"), "-c", "SELECT number FROM notes").split()
    docker("volume", "rm", f"{fleet}-data")
    assert set(rows) >= set((tmp_path / "numbers").read_text().split())


async def test_state_volume_without_labels_is_damaged(fleet: str) -> None:
    def lose_labels(volume: str) -> None:
        docker("volume", "rm", volume)
        docker("volume", "create", volume)

    def reset() -> None:
        subprocess.run(["sh", "-c", storage.reset_command], check=True, capture_output=True)

    async with connect() as engine:
        storage = VolumeStorage(engine, fleet)
        await storage.write_state(DesiredServiceList(retired=("shop",)).serialize())
        fallback, primary = sorted(list_state_volumes(fleet))
        lose_labels(primary)
        state = await DesiredServiceList.load(storage)
        assert state is not None
        assert state.retired == ("shop",)
        assert primary in state.recovery
        lose_labels(fallback)
        with pytest.raises(StateCorruptedError):
            await DesiredServiceList.load(storage)
        reset()
        assert await DesiredServiceList.load(storage) is None


def measure_client(lb: LoadBalancer, *arguments: str) -> int:
    """Run a command in a process of its own, and return that process's peak memory in MiB."""
    # The peak in `getrusage` would include the memory of this process, from before the `exec`.
    report = "import atexit, runpy; atexit.register(lambda: print(open('/proc/self/status').read()))"
    program = f"{report}; runpy.run_module('loadbalancer', run_name='__main__')"
    command = [sys.executable, "-c", program, *arguments, "--url", url_of(lb)]
    output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    return int(output.partition("VmHWM:")[2].split()[0]) >> 10


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_memory_does_not_grow_with_2_gb_of_images(fleet: str, tmp_path: Path) -> None:
    file = tmp_path / "backup.tar"
    fill = ("sh", "-c", "head -c 2000000000 /dev/urandom > /large")
    subprocess.run(["docker", "run", "--name", fleet, "python:3.15-slim", *fill], check=True)
    subprocess.run(["docker", "commit", fleet, fleet], check=True)
    docker("rm", fleet)
    table = f'[service.{fleet}]\nimage = "{fleet}"\ncommand = "python -m http.server 5000"\nreplicas = 1'
    growth = {}
    with run_fleet(f"{fleet}-old") as old:
        assert_succeeds(run_in(write_files(tmp_path / "shop", {"lb.toml": table}), old, "up"))
        idle_client = measure_client(old, "services")
        idle_server = old.peak_memory()
        growth["backup, client"] = measure_client(old, "backup", str(file)) - idle_client
        growth["backup, server"] = old.peak_memory() - idle_server
    docker("rmi", fleet)
    assert file.stat().st_size > 2e9
    with run_fleet(f"{fleet}-new") as new:
        idle_server = new.peak_memory()
        growth["restore, client"] = measure_client(new, "restore", str(file)) - idle_client
        growth["restore, server"] = new.peak_memory() - idle_server
        assert new.call("HEAD", "/large").headers["Content-Length"] == "2000000000"
    docker("rmi", fleet)
    file.unlink()
    print(f"growth of the peak memory in MiB: {growth}")
    assert max(growth.values()) << 20 <= 100e6


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_restore_over_ssh_orders_no_certificate(tmp_path: Path) -> None:
    read_certificate = f"find /var/lib/loadbalancer -name {SITE}.pem -exec sha256sum {{}} +"
    with run_server(tmp_path) as server:
        server.client("setup", LOGIN, "--backend", "process", *ACME_OPTIONS, "--yes")
        procfile = "web: python3 -m http.server --bind 127.0.0.1 $PORT\n"
        write_files(server.project, {"index.html": "shop", "Procfile": procfile})
        (server.project / "large").write_bytes(os.urandom(5_000_000))
        server.client("init", "--server", LOGIN, "--host", SITE)
        server.client("up")
        eventually(lambda: server.get() == (200, "shop"), "the site has a certificate", 120)
        certificate = server.shell(read_certificate)
        print(server.client("backup", "../backup.tar"))
        server.erase()
        print(server.client("restore", "../backup.tar"))
        server.client("certificates", "--retry")
        assert server.get() == (200, "shop")
        assert server.shell(read_certificate) == certificate != ""
