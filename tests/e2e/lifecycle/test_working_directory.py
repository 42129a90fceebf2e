"""A start in another directory never deploys that directory as a stored service."""

import os
import subprocess
import sys

import pytest

from tests.support.deployments import FILE_SERVER, versions
from tests.support.folders import write_files
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, eventually, request


@pytest.fixture
def site(tmp_path, monkeypatch):
    write_files(tmp_path, {"site/index.html": "public", "other/index.html": "private"})
    monkeypatch.chdir(tmp_path / "site")
    return tmp_path / "site"


def serve(site, *options):
    env = {"XDG_STATE_HOME": str(site.parent / "state")}
    return LoadBalancer("--backend", "process", *options, replicas=None, env=env)


def start_elsewhere(lb, site):
    """Run a plain `serve` on the state of a stopped load balancer, and return its result."""
    command = [sys.executable, "-m", "loadbalancer", "serve", "--backend", "process", "--port", str(lb.port)]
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
        eventually(lambda: versions(lb)[0]["good"], "the first version has served")
        assert lb.stop() == 0
        result = start_elsewhere(lb, site)
        assert (result.returncode, f"takes its files from {site}," in result.stdout + result.stderr) == (
            1,
            True,
        )

        lb.start()
        assert request(lb.port, "GET", "/").body == b"public"
