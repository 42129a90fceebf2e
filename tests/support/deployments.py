"""Deploys folders through the CLI, and reads the resulting versions."""

import random
import subprocess
from pathlib import Path
from typing import Any

from tests.support.harness import PYTHON, CommandResult, LoadBalancer, loadbalancer

FILE_SERVER = f"{PYTHON} -S -m http.server --bind 127.0.0.1 $PORT"
"""Serves the files of its working directory."""


def url_of(lb: LoadBalancer) -> str:
    return f"http://127.0.0.1:{lb.port}"


def deploy(url: str, folder: Path, *arguments: str) -> CommandResult:
    return loadbalancer("deploy", "--url", url, "--bake", "0", "--folder", str(folder), *arguments)


def assert_succeeds(result: "subprocess.CompletedProcess[str]") -> str:
    assert result.returncode == 0, result.stderr
    return result.stderr


def versions(lb: LoadBalancer) -> list[dict[str, Any]]:
    return list(lb.call("GET", "/lb/versions").json["message"]["versions"])


def write_random_file(folder: Path, size: int) -> bytes:
    data = random.Random(size).randbytes(size)
    (folder / "noise").write_bytes(data)
    return data


def run_cli(lb: LoadBalancer, *arguments: str) -> CommandResult:
    return loadbalancer(*arguments, "--url", f"http://127.0.0.1:{lb.port}")
