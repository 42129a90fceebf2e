"""The entry point of the image, with a shell in place of the load balancer."""

from pathlib import Path

import pytest

from analysis.harness.docker_cli import docker

pytestmark = pytest.mark.usefixtures("images")

MINIMAL_CAPABILITIES = ("--cap-drop", "ALL", "--cap-add", "SETUID", "--cap-add", "SETGID")
"""The capabilities that earlier Compose files give."""


def run(folder: Path, script: str, *options: str) -> str:
    program = folder / "loadbalancer"
    program.write_text(f"#!/bin/sh -e\n{script}\n")
    program.chmod(0o755)
    mounted = f"{program}:/opt/venv/bin/loadbalancer:ro"
    return docker("run", "--rm", "--network", "none", "--volume", mounted, *options, "loadbalancer:latest")


@pytest.mark.parametrize(
    "options", [(), MINIMAL_CAPABILITIES, ("--user", "1000")], ids=["plain", "fewest", "user"]
)
def test_runs_without_privileges(tmp_path: Path, options: tuple[str, ...]) -> None:
    lines = run(tmp_path, "grep -E '^(Cap|NoNewPrivs)' /proc/self/status", *options).splitlines()
    status = {name: int(value, 16) for name, value in (line.split(":") for line in lines)}
    assert status["NoNewPrivs"] == 1
    assert status["CapPrm"] == status["CapEff"] == status["CapInh"] == status["CapAmb"] == 0
    assert options or status["CapBnd"] == 0


def test_chown_does_not_follow_symlinks(tmp_path: Path, fleet: str) -> None:
    volume = ("--volume", f"{fleet}:/acme")
    docker("run", "--rm", *volume, "--entrypoint", "ln", "loadbalancer:latest", "-s", "/etc", "/acme/link")
    try:
        owners = run(tmp_path, "stat -c %u /acme /etc /etc/passwd", *volume, "--env", "LB_ACME_FOLDER=/acme")
    finally:
        docker("volume", "rm", fleet)
    assert owners.split() == ["65532", "0", "0"]
