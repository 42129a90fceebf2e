"""Runs a server of an earlier release, in order to freeze what it stores."""

import os
import re
import subprocess
import sys
from pathlib import Path

import click

from analysis.harness.load_balancer import LoadBalancer
from tests.support.frozen.process import build_environment
from tests.support.releases import ROOT, Installation


def find_commit(release: str) -> str:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    row = re.search(rf"^\| {re.escape(release)} \| (\w+) \|$", changelog, re.MULTILINE)
    if row is None:
        raise click.UsageError(f"CHANGELOG.md lists no commit for {release}; add it to the last table")
    return row[1]


def install_release(release: str, root: Path) -> Installation:
    return Installation(find_commit(release), root / "release")


class ReleasedServer(LoadBalancer):
    """A server with the file `ROOT/server/lb.toml`, and the command line of its release."""

    def __init__(self, release: str, root: Path) -> None:
        env = install_release(release, root).env | build_environment(root)
        self._client_env = os.environ | env

        super().__init__("--config", "lb.toml", replicas=None, env=env)
        self.wrap("env", "--chdir", str(root / "server"))

    def start_command(self, *arguments: str) -> subprocess.Popen[str]:
        argv = [sys.executable, "-m", "loadbalancer", *arguments, "--url", f"http://127.0.0.1:{self.port}"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(argv, env=self._client_env, text=True, **streams)

    def run(self, *arguments: str, status: int = 0) -> None:
        with self.start_command(*arguments) as client:
            output, _ = client.communicate()
        assert client.returncode == status, f"{arguments}: {output}"
