"""A start or a restore in another directory never deploys that directory as a stored service."""

import json
import os
import subprocess
import sys

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import FILE_SERVER, assert_succeeds, url_of, versions
from tests.support.folders import write_files
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, loadbalancer, request
from tests.support.hot_restart import LONG_HEAD_TIMEOUT, hot_restart_and_drain


@pytest.fixture
def site(tmp_path, monkeypatch):
    write_files(
        tmp_path,
        {
            "site/index.html": "public",
            "site/home.html": "",
            "site/next/index.html": "",
            "other/index.html": "private",
        },
    )
    monkeypatch.chdir(tmp_path / "site")
    return tmp_path / "site"


def serve(site, *options):
    env = {"XDG_STATE_HOME": str(site.parent / "state")}
    return LoadBalancer("--backend", "process", *options, replicas=None, env=env)


def start_again(lb):
    mark = lb.mark()
    lb.start()
    lb.wait_for(LogCode.READY, after=mark)


def start_elsewhere(lb, site, *options):
    """Run `serve` on the state of a stopped load balancer, and return its result."""
    command = [sys.executable, "-m", "loadbalancer", "serve", "--backend", "process", "--port", str(lb.port)]
    command += options
    env = os.environ | {"XDG_STATE_HOME": str(site.parent / "state")}
    return subprocess.run(
        command, cwd=site.parent / "other", env=env, capture_output=True, text=True, timeout=WAIT_TIMEOUT
    )


@pytest.mark.parametrize(
    "options",
    [["--static", "."], ["--command", FILE_SERVER], ["--folder", ".", "--command", FILE_SERVER]],
    ids=["static", "command", "folder"],
)
def test_a_refused_start_in_another_directory_ends(site, options):
    with serve(site, *options) as lb:
        eventually(lambda: any(version["good"] for version in versions(lb)), "the first version has served")
        assert lb.stop() == 0
        result = start_elsewhere(lb, site)
        assert (result.returncode, f"takes its files from {site}," in result.stdout + result.stderr) == (
            1,
            True,
        )

        start_again(lb)
        assert request(lb.port, "GET", "/").body == b"public"


def test_a_command_that_was_deployed_over_the_sample_counts(site):
    with serve(site, "--replicas", "1") as lb:
        assert_succeeds(loadbalancer("deploy", "--command", FILE_SERVER, "--url", url_of(lb)))

    result = start_elsewhere(lb, site)
    assert (result.returncode, f"takes its files from {site}," in result.stdout + result.stderr) == (1, True)


def test_a_service_that_the_start_would_remove_counts(site):
    write_files(
        site,
        {"../www.toml": '[service.www]\nstatic = "."', "../api.toml": '[service.api]\ncommand = "false"'},
    )
    with serve(site, "--config", "../www.toml") as lb:
        lb.wait_for(LogCode.READY)

    result = start_elsewhere(lb, site, "--config", "../api.toml")
    assert (result.returncode, f"www takes its files from {site}," in result.stdout + result.stderr) == (
        1,
        True,
    )


def test_data_follows_a_moved_project_but_goes_to_no_other(site, monkeypatch):
    config = f"[service.web]\nfolder = '.'\npersist = ['data/']\nreplicas = 1\ncommand = '{FILE_SERVER}'"
    write_files(site, {"server.toml": config, "../other/server.toml": config, "data/orders": "7"})
    with serve(site, "--config", "server.toml") as lb:
        eventually(lambda: request(lb.port, "GET", "/data/orders").body == b"7", "the data is served")
        assert lb.stop() == 0
        result = start_elsewhere(lb, site, "--config", "server.toml")
        assert result.returncode == 1
        assert f"belongs to the services of {site}/server.toml;" in result.stdout + result.stderr

        site.rename(site.with_name("old"))
        monkeypatch.chdir(site.parent / "other")
        start_again(lb)
        eventually(lambda: request(lb.port, "GET", "/").body == b"private", "the new code is served")
        assert request(lb.port, "GET", "/data/orders").body == b"7"


def test_the_sample_starts_in_any_directory(site, monkeypatch):
    with serve(site, "--replicas", "1") as lb:
        assert lb.stop() == 0
        monkeypatch.chdir(site.parent / "other")
        start_again(lb)
        assert request(lb.port, "GET", "/home").status == 200


@pytest.mark.parametrize(
    "options", [["--static", "."], ["--command", FILE_SERVER]], ids=["static", "command"]
)
def test_a_restore_asks_before_it_uses_the_working_directory(site, monkeypatch, options):
    backup = str(site.parent / "backup.tar")
    with serve(site, *options) as old:
        old.wait_for(LogCode.READY)
        assert_succeeds(loadbalancer("backup", backup, "--url", url_of(old)))

    monkeypatch.chdir(site.parent / "other")
    with serve(site, "--empty", "--fleet", "new") as new:
        refused = loadbalancer("restore", backup, "--url", url_of(new))
        assert refused.error_code is ErrorCode.CONFIRMATION_REQUIRED
        assert f"publish those in {site.parent / 'other'}" in refused.stderr
        assert request(new.port, "GET", "/").body != b"private"


@pytest.mark.linux("a hot restart")
def test_a_hot_restart_records_the_directory_although_its_edit_is_refused(site):
    config = write_files(site.parent, {"server.toml": 'static = "."\nallow = "127.0.0.1"'}) / "server.toml"
    with serve(site, "--config", str(config), *LONG_HEAD_TIMEOUT) as lb:
        lb.expect_error(LogCode.CONFIG_APPLY_FAILED)

        # Earlier releases have not stored the directory.
        (file,) = lb.state_folder.glob("*._plan-*.json")
        document = json.loads(file.read_text())
        del document["state"]["given"]["directory"]
        file.write_text(json.dumps(document))

        config.write_text('static = "next"')
        hot_restart_and_drain(lb)
        assert lb.stop() == 0
        start_again(lb)
        assert request(lb.port, "GET", "/").body == b"public"
