"""A server imports only what its options need, and its own modules only during the start."""

import ast
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from tests.support.deployments import assert_succeeds, url_of
from tests.support.harness import LoadBalancer, free_port, loadbalancer
from tests.support.hot_restart import LONG_HEAD_TIMEOUT, hot_restart_and_drain, run_command
from tests.support.releases import ROOT
from tests.support.shop_project import get, run_in, write_shop

IMPORTS_AT_START = {
    "app/control_session.py": {"import_backend"},
    "app/container_session.py": {"_create_certificate_sharing"},
    "app/main.py": {"_exit_if_engine_hangs", "_find_published_ports", "_serve_plain_port"},
    "platform/certificates/setup.py": {"_select_issuer"},
    "proxy/services/telemetry_setup.py": {"open_request_recorder"},
    "workers/http3_listener.py": {"serve_http3"},
}
"""The functions that import a module for an option of the whole server, and so run during its start."""

IMPORTS_FOR_COMMANDS = {"artifacts/withheld_files.py": {"_inspect"}}
"""The functions that spare a command an import which every server has made during its start."""

PROGRAM = """
import atexit, json, os, sys
def record():
    models = [sys.modules["pydantic"].BaseModel]
    for model in models:
        models += model.__subclasses__()
    unbuilt = [model.__name__ for model in models if not model.__pydantic_complete__]
    with open(os.environ["REPORT_FILE"], "w") as file:
        json.dump({"modules": [*sys.modules], "unbuilt": unbuilt, "variables": [*os.environ]}, file)
atexit.register(record)
from loadbalancer.cli.main import main
main()
"""


def list_importing_functions(file: Path) -> Iterator[str]:
    for function in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            imports = [node for node in ast.walk(function) if isinstance(node, ast.Import | ast.ImportFrom)]
            if any("loadbalancer" in ast.unparse(node) for node in imports):
                yield function.name


def test_no_function_of_a_running_server_imports_an_own_module() -> None:
    package = ROOT / "loadbalancer"
    found = {
        file.relative_to(package).as_posix(): functions
        for file in package.rglob("*.py")
        if not file.is_relative_to(package / "cli") and (functions := set(list_importing_functions(file)))
    }
    assert found == IMPORTS_AT_START | IMPORTS_FOR_COMMANDS


def test_plain_server_loads_no_unused_library(tmp_path: Path) -> None:
    lb = LoadBalancer(replicas=1, env={"REPORT_FILE": str(tmp_path / "report.json")})
    lb.replace_program("-c", PROGRAM)
    with lb:
        assert lb.call("GET", "/lb/status").status == 200

    report = json.loads((tmp_path / "report.json").read_text())
    modules = set(report["modules"])
    assert "loadbalancer.config.secret_paths" in modules  # See `IMPORTS_FOR_COMMANDS`.
    assert not modules & {"aiodocker", "aiohttp", "bcrypt", "cryptography", "pathspec", "pygments", "rich"}
    assert not [
        name
        for name in modules
        if name.startswith(("loadbalancer.backends.docker", "loadbalancer.backends.swarm"))
    ]
    assert {"BackupManifest", "DrainCommand", "GlobalOptions", "ReportOrCommitted"} <= set(report["unbuilt"])
    assert "FROZENLIST_NO_EXTENSIONS" not in report["variables"]


def test_docker_server_loads_no_unused_library(tmp_path: Path) -> None:
    # The backend is imported before the start fails for lack of an engine.
    environ = {
        "DOCKER_HOST": f"unix://{tmp_path}/absent",
        "REPORT_FILE": str(tmp_path / "report.json"),
        "XDG_STATE_HOME": str(tmp_path),
    }
    serve = ["serve", "--backend", "docker", "--host", "127.0.0.1", "--port", str(free_port()), "--empty"]
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM, *serve], env=os.environ | environ, capture_output=True, text=True
    )

    modules = set(json.loads((tmp_path / "report.json").read_text())["modules"])
    assert "loadbalancer.backends.docker.backend" in modules, result.stderr
    assert not modules & {"configparser", "frozenlist._frozenlist", "loadbalancer.backends.swarm"}


def test_server_works_after_an_upgrade_has_replaced_its_modules(tmp_path: Path) -> None:
    package = Path(shutil.copytree(ROOT / "loadbalancer", tmp_path / "installed/loadbalancer"))
    lb = LoadBalancer(
        "--backend", "process", "--empty", replicas=None, env={"PYTHONPATH": str(package.parent)}
    )
    lb.replace_program("-P", "-m", "loadbalancer")

    with lb:
        for file in package.rglob("*.py"):
            if file.name != "shim.py":  # It runs as a program of its own.
                file.write_text("raise ImportError('this module belongs to a later release')")

        shop = write_shop(tmp_path / "shop", 1, 'members-path = "/members"\nskew-window = 0')
        assert_succeeds(run_in(shop, lb, "up"))
        assert get(lb, "/").status == 200
        assert lb.call("GET", "/lb/openapi.json").status == 200

        backup = str(tmp_path / "backup.tar")
        assert_succeeds(loadbalancer("backup", backup, "--url", url_of(lb)))
        assert_succeeds(run_in(shop, lb, "down", "--yes"))


@pytest.mark.linux("a hot restart")
def test_hot_restart_needs_a_working_aiohttp_before_it_begins(tmp_path: Path) -> None:
    broken = tmp_path / "aiohttp.py"
    broken.write_text("raise ImportError('it needs a later yarl')")

    with LoadBalancer(*LONG_HEAD_TIMEOUT, replicas=1, env={"PYTHONPATH": str(tmp_path)}) as lb:
        refused = run_command(lb, "hot-restart")
        assert (refused.error_code, "later yarl" in refused.stderr) == (ErrorCode.HOT_RESTART_FAILED, True)
        assert lb.call("GET", "/home").status == 200

        broken.unlink()
        hot_restart_and_drain(lb)
