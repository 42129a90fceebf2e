"""The static files of a version never change, and unchanged files take no further disk space."""

import glob
import os
import shutil
from pathlib import Path

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import FILE_SERVER, assert_succeeds, deploy, url_of, versions
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, eventually, loadbalancer, request


def serve(state: Path, *options: str) -> LoadBalancer:
    return LoadBalancer("--backend", "process", *options, replicas=None, env={"XDG_STATE_HOME": str(state)})


def wait_until_served(lb: LoadBalancer, body: bytes) -> None:
    eventually(lambda: request(lb.port, "GET", "/").body == body, f"{body!r} is served")


def restart(lb: LoadBalancer) -> None:
    assert lb.stop() == 0
    lb.start()


def test_restart_keeps_a_rollback(tmp_path: Path) -> None:
    public = write_files(tmp_path / "public", {"index.html": "good"})
    with serve(tmp_path / "state", "--static", str(public)) as lb:
        write_files(public, {"index.html": "broken"})
        assert_succeeds(loadbalancer("deploy", "--url", url_of(lb)))
        wait_until_served(lb, b"broken")
        assert_succeeds(loadbalancer("rollback", "--url", url_of(lb)))
        restart(lb)
        wait_until_served(lb, b"good")
        lb.wait_for(LogCode.STATIC_DIRECTORY_CHANGED, version=1)
        assert (request(lb.port, "GET", "/").body, len(versions(lb))) == (b"good", 2)


def test_restart_makes_a_new_version_of_an_edited_directory(tmp_path: Path) -> None:
    public = write_files(tmp_path / "public", {"index.html": "first", "index.html.gz": "stale"})
    with serve(tmp_path / "state", "--static", str(public)) as lb:
        restart(lb)
        write_files(public, {"index.html": "second"})
        restart(lb)
        wait_until_served(lb, b"second")
        assert len(versions(lb)) == 2
        assert_succeeds(loadbalancer("rollback", "--url", url_of(lb)))
        wait_until_served(lb, b"first")

        shutil.rmtree(public)
        restart(lb)
        wait_until_served(lb, b"first")


def test_a_removed_service_keeps_its_files_until_it_is_forgotten(tmp_path):
    public = write_files(tmp_path / "public", {"index.html": "first"})
    api = f"[service.api]\nstatic = '{public}'\npath = '/api'\n"
    write_files(tmp_path, {"api.toml": api, "both.toml": f"{api}[service.www]\nstatic = '{public}'"})
    stored = f"{tmp_path}/state/loadbalancer/static/*/www"

    with serve(tmp_path / "state", "--config", str(tmp_path / "both.toml")) as lb:

        def run(*arguments):
            assert_succeeds(loadbalancer(*arguments, "--url", url_of(lb)))

        write_files(public, {"index.html": "second"})
        run("deploy", "--service", "www")
        run("apply", "--yes", str(tmp_path / "api.toml"))
        assert request(lb.port, "GET", "/").status == 404

        restart(lb)
        run("apply", str(tmp_path / "both.toml"))
        run("rollback", "--yes", "--service", "www")
        wait_until_served(lb, b"first")

        run("apply", "--yes", str(tmp_path / "api.toml"))
        assert glob.glob(stored)
        run("forget", "--yes", "www")
        assert not glob.glob(stored)


def test_lost_files_of_the_working_directory_are_reported(tmp_path: Path) -> None:
    public = write_files(tmp_path / "public", {"index.html": "first"})
    with serve(tmp_path / "state", "--static", str(public)) as lb:
        assert not lb.logged(LogCode.STATIC_FILES_UNAVAILABLE)
        assert lb.stop() == 0
        shutil.rmtree(tmp_path / "state/loadbalancer/static")
        lb.start()
        lb.wait_for(LogCode.STATIC_FILES_UNAVAILABLE)
        wait_until_served(lb, b"first")


def test_site_is_stored_once_and_a_small_change_writes_little(tmp_path: Path) -> None:
    def count_written_bytes() -> int:
        return int(Path(f"/proc/{lb.process.pid}/io").read_text().split("wchar:")[1].split()[0])

    def count_stored_bytes() -> int:
        files = [path.stat() for path in state.rglob("*") if path.is_file()]
        return sum({status.st_ino: status.st_size for status in files}.values())

    site, state, size = (
        write_files(tmp_path / "site", {"dist/index.html": "1"}),
        tmp_path / "state",
        8_000_000,
    )
    (site / "dist/film").write_bytes(film := os.urandom(size))
    with serve(state, "--folder", str(site), "--static", "dist") as lb:
        assert count_stored_bytes() < 1.2 * size
        before = count_written_bytes()
        assert_succeeds(deploy(url_of(lb), write_files(site, {"dist/index.html": "2"})))
        wait_until_served(lb, b"2")
        assert count_written_bytes() - before < 0.2 * size
        assert count_stored_bytes() < 1.2 * size

        edit = "echo edited | tee dist/film dist/index.html"
        assert_succeeds(loadbalancer("run", "--url", url_of(lb), "--", "sh", "-c", edit))
        assert (request(lb.port, "GET", "/").body, request(lb.port, "GET", "/film").body) == (b"2", film)
        assert_succeeds(loadbalancer("rollback", "--yes", "--url", url_of(lb)))
        wait_until_served(lb, b"1")
        assert request(lb.port, "GET", "/film").body == film


def test_files_of_an_earlier_version_do_not_count_as_serving(tmp_path: Path) -> None:
    site = write_files(tmp_path / "site", {"dist/index.html": "file"})
    config = tmp_path / "lb.toml"
    keys = f"folder = '{site}'\ncommand = '{FILE_SERVER}'\nreplicas = 1\nbake = 0\nskew-window = 0\n"
    config.write_text(keys + "static = 'dist'")

    with serve(tmp_path / "state", "--config", str(config)) as lb:
        config.write_text(keys)
        assert_succeeds(loadbalancer("apply", str(config), "--url", url_of(lb)))
        assert_succeeds(loadbalancer("scale", "0", "--url", url_of(lb)))

        assert request(lb.port, "GET", "/").status == 503
        assert "scaled to 0" in loadbalancer("status", "--url", url_of(lb)).stderr
