"""The load balancer serves without what macOS lacks, and the client commands run without what Windows lacks.

The tests imitate those differences on Linux. They do not show that anything works on the real systems.
"""

import os
import subprocess
import sys

import pytest

from loadbalancer.api.log_codes import LogCode
from tests.support.deployments import url_of
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer
from tests.support.releases import ROOT

pytestmark = pytest.mark.linux("mount namespaces")

IMITATE = ("sh", str(ROOT / "tools/imitate.sh"))

SERVER_MODULES = ("loadbalancer.cli.early_bind", "loadbalancer.cli.compose.retirement")
"""The modules of the command line that run only where the load balancer does."""

IMPORT_CLIENT = f"""
import importlib, pkgutil, loadbalancer.cli
for module in pkgutil.walk_packages(loadbalancer.cli.__path__, "loadbalancer.cli."):
    if module.name not in {SERVER_MODULES}:
        importlib.import_module(module.name)
"""


def run_on_windows(*arguments, status=0, **options):
    command = [*IMITATE, "windows", sys.executable, *arguments]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, **options)
    assert (result.returncode, "Traceback" in result.stderr) == (status, False), result.stderr
    return result.stdout + result.stderr


def test_macos_serves_and_deploys():
    lb = LoadBalancer("--stop-timeout", "20", replicas=1)
    lb.wrap("prlimit", "--nofile=256:", *IMITATE, "macos")
    with lb:
        assert lb.call("POST", "/lb/deploy", {"env": {"MARK": "2"}, "bake": 0}).status == 202
        lb.wait_for(LogCode.DEPLOYMENT_DONE)
        for path in ("/home", "/lb/status", "/lb/metrics", "/lb/usage"):
            assert lb.call("GET", path).status == 200, path

        assert lb.call("DELETE", "/rm", {"n": 1}).status == 200
        lb.assert_not_logged(LogCode.STOP_TIMEOUT_EXCEEDED)


def test_windows_imports_every_client_module():
    run_on_windows("-c", IMPORT_CLIENT)


def test_windows_deploys_a_project(tmp_path):
    site = write_files(tmp_path / "site", {"index.html": "hello"})
    env = {**os.environ, "XDG_STATE_HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path)}

    with LoadBalancer("--empty", "--backend", "process", replicas=None) as lb:
        env |= {"LB_URL": url_of(lb), "LB_ADMIN_TOKEN": lb.admin_token}
        for command in (f"init --server {url_of(lb)}", "up", "status", "backup ../saved"):
            run_on_windows("-m", "loadbalancer", *command.split(), cwd=site, env=env)

        assert lb.call("GET", "/").body == b"hello"


@pytest.mark.parametrize("command", ["serve --port 0", "destroy absent", "rep --url unix:/absent"])
def test_windows_refuses_what_needs_a_local_load_balancer(command):
    assert "WSL" in run_on_windows("-m", "loadbalancer", *command.split(), status=1)
